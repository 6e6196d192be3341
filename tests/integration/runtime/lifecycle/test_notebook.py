"""A notebook whose cells are rerun while the previous runtime and the event loop are still running."""

from __future__ import annotations

import sys
from typing import Any

import pytest
from autogen_core import MessageContext, RoutedAgent, message_handler

from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually, joined_peers, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Text
from zmqagents import ZmqAgentRuntime
from zmqagents.testing.cluster import _ReservedPort

pytestmark = pytest.mark.integration


class Worker(RoutedAgent):
    """Answers with what the cell said when it ran."""

    def __init__(self, said: str) -> None:
        super().__init__("a worker")
        self._said = said

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        return Text(self._said)


@pytest.fixture
def notebook(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in IPython and at Python's own prompt."""
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)


async def cell(cluster: Cluster, said: str, *, late: bool = False, **settings: Any) -> ZmqAgentRuntime:
    """What stands in the cell."""
    runtime = cluster.make(**settings)
    if late:
        await within(runtime.start())
    await Worker.register(runtime, "worker", lambda: Worker(said))
    if not late:
        await within(runtime.start())
    return runtime


@pytest.mark.parametrize("given", [{}, {"instance_id": "notebook"}, {"port": True}, {"late": True}], ids=str)
@pytest.mark.usefixtures("notebook")
async def test_rerun_cell_gets_a_runtime_with_its_new_code(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, given: dict[str, Any]
) -> None:
    port = _ReservedPort()
    settings = {"instance_id": "", **given, **({"port": port.number} if "port" in given else {})}
    runtimes = [await cell(cluster, said, **settings) for said in ("first", "second", "third")]
    keys = [f"key-{number}" for number in range(20)]
    assert {(await within(runtimes[-1].send_message(Text("?"), agent("worker", key)))).content for key in keys} == {
        "third"
    }
    assert runtimes[-1].peers() == []
    told = [text for text in caplog.messages if "was not stopped" in text]
    assert len(told) == 2
    assert runtimes[0].config.instance_id in told[0]
    port.release()


@pytest.mark.usefixtures("notebook")
async def test_later_of_two_concurrently_started_runtimes_survives(cluster: Cluster) -> None:
    runtimes = [cluster.make(instance_id="") for _ in range(2)]
    for runtime in runtimes:
        await Worker.register(runtime, "worker", lambda: Worker("it"))
    first, second = [runtime.start() for runtime in runtimes]
    await within(second)
    await within(first)
    await eventually(lambda: runtimes[1].peers() == [])
    assert not lifecycle_of(runtimes[0]).started


@pytest.mark.usefixtures("notebook")
async def test_runtimes_of_one_notebook_that_host_different_types_or_have_names_live_side_by_side(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = [await cell(cluster, name, instance_id=name) for name in ("red", "blue")]
    caller = await cluster.host(instance_id="")
    await eventually(lambda: all(joined_peers(runtime) == 2 for runtime in (*hosts, caller)))
    assert "was not stopped" not in caplog.text
