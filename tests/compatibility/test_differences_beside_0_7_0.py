"""Release 0.7.0 can't read a turn that has stored differences. It gets none, and runs nothing of one that it finds."""

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.notebooks import COUNT, FILE, FRAMEWORKS, effects, host_notebook, notes_then
from tests.support.clusters import eventually, within
from zmqagents import JobNotFoundError
from zmqagents.conversations import Conversation

pytestmark = [pytest.mark.integration, pytest.mark.slow]

NOTES = 5
TAKEN, ANSWER = [f"note {number}" for number in range(NOTES)], f"Heard hi <{NOTES} notes>"


class Workers:
    """Starts workers of either release, and calls them from a process of this one."""

    def __init__(self, cluster, launch, old_package, framework):
        self._cluster, self._launch, self._old_package, self._framework = cluster, launch, old_package, framework
        self._settings = {"state": f"sqlite:///{Log.folder}/state.db", "drain_timeout_s": 0.1}
        self.caller = None

    async def start(self, *, is_old):
        """Returns the function that ends the worker."""
        self.caller = self.caller or await self._cluster.host()
        count = len(self.caller.peers()) + 1
        if is_old:
            place = {"cluster": self._cluster.name, "discovery": "none", "listen": "loopback"}
            settings = {**place, **self._settings, "seeds": self._cluster.endpoints()}
            options = {"framework": self._framework, "logs": str(Log.folder)}
            old = await self._launch("notebook_host", source=self._old_package, runtime=settings, **options)
            await old.ask("host")
        else:
            new = await self._cluster.host(**self._settings)
            await host_notebook(new, self._framework)
            await within(new.wait_for_agents("notebook", count))
        await within(self.caller.wait_for_agents("notebook", count))

        async def end():
            remaining = len(self.caller.peers()) - 1
            await (old.end() if is_old else new.close())
            await eventually(lambda: len(self.caller.peers()) == remaining)

        return end

    def chat(self, key):
        return Conversation(self.caller, "notebook", key)

    async def hold_a_turn(self, key):
        """Returns a turn whose model waits for the gate, after the notes are taken."""
        turn = await self.chat(key).submit(notes_then(NOTES, COUNT, hold=NOTES))
        await eventually(lambda: f"model hi {NOTES}" in Log(Log.folder / key).lines())
        return turn


@pytest.fixture(
    params=[
        pytest.param(name, marks=() if name == "pydantic_ai" else pytest.mark.soak)
        for name in (*FRAMEWORKS, "langgraph_state")
    ]
)
def workers(request, cluster, launch, package_of, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Workers(cluster, launch, package_of("0.7.0"), request.param)


def open_gate(key, gate):
    Log(Log.folder / key).add(gate)


async def test_turns_survive_a_rollback_untouched(workers, tmp_path):
    end = await workers.start(is_old=False)
    held = await workers.hold_a_turn("held")
    failed = await workers.chat("failed").submit(notes_then(NOTES, COUNT, fail=True))
    with pytest.raises(Exception, match="the model is down"):
        await within(failed.result())
    [request] = (await (await workers.chat("paused").submit(notes_then(NOTES, FILE))).result()).requests
    await (await workers.chat("other").submit(notes_then(NOTES, FILE))).result()
    await end()
    open_gate("held", "go")
    open_gate("failed", "repaired")
    logs = {key: Log(tmp_path / key).lines() for key in ("held", "failed", "paused")}

    end = await workers.start(is_old=True)
    with pytest.raises(JobNotFoundError):
        await (await held.job()).status()
    await (await failed.job()).retry()
    with pytest.raises(Exception, match="journal is damaged"):
        await within(failed.result())
    with pytest.raises(Exception, match="steps"):
        await within((await workers.chat("paused").submit(answers={request.id: True})).result())
    await workers.chat("other").dismiss()
    assert (await (await workers.chat("other").submit(notes_then(NOTES, COUNT))).result()).text == ANSWER
    await end()
    assert logs == {key: Log(tmp_path / key).lines() for key in logs}

    await workers.start(is_old=False)
    await (await failed.job()).retry()
    assert [(await within(turn.result())).text for turn in (held, failed)] == [ANSWER] * 2
    await within((await workers.chat("paused").submit(answers={request.id: True})).result())
    assert [effects(tmp_path, key) for key in logs] == [TAKEN, TAKEN, [*TAKEN, "file"]]


@pytest.mark.parametrize("is_old_last", [True, pytest.param(False, marks=pytest.mark.soak)])
async def test_either_release_continues_the_turns_of_a_mixed_cluster(workers, tmp_path, is_old_last):
    end_old, end_new = await workers.start(is_old=True), await workers.start(is_old=False)
    turns, hosts = {}, set()
    while len(hosts) < 2:  # until each worker has one
        key = str(len(turns))
        turns[key] = await workers.hold_a_turn(key)
        hosts.add((await (await turns[key].job()).status()).host)
    await (end_new() if is_old_last else end_old())
    for key, turn in turns.items():
        open_gate(key, "go")
        assert ((await within(turn.result())).text, effects(tmp_path, key)) == (ANSWER, TAKEN)
