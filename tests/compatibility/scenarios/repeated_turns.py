"""Turns with data, which their senders repeat. Release 0.4.0 doesn't mark which turns have come by HTTP."""

from tests.integration.http.invoicing import DATA, put, submit, support
from zmqagents.conversations import Conversation, host

RELEASES = ("0.4.0",)


async def send_both(scene, **options):
    runtime = scene.runtime()
    await host(runtime, support(), name="support", **options)
    await runtime.start()
    texts = [await put(runtime, "support", "ann", text="Hi", data=DATA), await submit(runtime, "support")]
    assert len(await Conversation(runtime, "support", "python").history()) == 2
    return texts


async def begin(scene):
    options = {} if scene.is_from_before("0.5.0") else {"input_keys": list(DATA)}
    assert await send_both(scene, **options) == ["2 es Hi"] * 2


async def finish(scene):
    # A turn that ran again would not get the customer from an HTTP client.
    assert await send_both(scene, input_keys=["language"]) == ["2 es Hi"] * 2
