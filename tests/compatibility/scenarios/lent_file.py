"""A file that was lent: it has a borrower's session beside the state that the borrower has committed."""

from autogen_core import AgentId

from tests.compatibility.scenarios.used_ids import Account

RELEASES = ("0.14.0",)
ANN = AgentId("account", "ann")
DEBIT = {"euros": 10, "is_cut_off": False}


async def start(scene, **settings):
    runtime = scene.runtime(**settings)
    await Account.register(runtime, "account", lambda: Account("An account"))
    await runtime.start()
    return runtime


async def begin(scene):
    from tests.support.clusters import endpoint_of  # the previous release only runs `finish`

    lender = scene.runtime()
    await lender.start()
    borrower = await start(scene, state="cluster", seeds=[endpoint_of(lender)])
    assert await borrower.send_message(DEBIT, ANN, message_id="first") == 90


async def finish(scene):
    runtime = await start(scene)
    assert await runtime.send_message(DEBIT, ANN, message_id="first") == 90
    assert await runtime.send_message(DEBIT, ANN, message_id="second") == 80
    assert "session" not in await scene.command("state", "export")
