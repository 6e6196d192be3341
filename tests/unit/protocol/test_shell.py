"""The shell in the docstring of ``protocol/node.py`` works: two nodes that use it find and call each other."""

from __future__ import annotations

import asyncio
import inspect
import textwrap
from collections.abc import Callable
from typing import Any

from tests.twins.transport import MemoryHub, MemoryTransport
from tests.unit.protocol.builders import make_record, node_id, request
from zmqagents.protocol import effects, node
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames
from zmqagents.protocol.wire.frames import Reply
from zmqagents.transport.base import TransportOptions


def shell_of_the_docstring() -> Callable[[Node, MemoryTransport, float], None]:
    """The function ``turn`` as it stands there."""
    text = inspect.getdoc(node) or ""
    code = text.partition("::\n\n")[2].partition("\n\n``effects.py``")[0]
    names: dict[str, Any] = {**vars(frames), **vars(effects)}
    exec(textwrap.dedent(code), names)
    turn: Callable[[Node, MemoryTransport, float], None] = names["turn"]
    return turn


class Inputs:
    """Tells a node what its sockets show."""

    def __init__(self) -> None:
        self.node: Node | None = None

    def is_late(self) -> bool:
        return False

    def __getattr__(self, name: str) -> Callable[..., None]:
        inputs = {"on_message": "receive", "on_gossip": "receive_gossip"}

        def tell(*args: Any) -> None:
            assert self.node is not None
            method = getattr(self.node, inputs.get(name, name.removeprefix("on_")))
            method(*args, asyncio.get_running_loop().time())

        return tell


def listen(hub: MemoryHub, name: str, *types: str) -> tuple[Node, MemoryTransport]:
    """A node with its sockets."""
    inputs, sockets = Inputs(), hub.transport()
    bound = sockets.bind(node_id(name), TransportOptions(), inputs)
    record = make_record(name, types=types, endpoints=bound.endpoints, gossip_endpoints=bound.gossip_endpoints)
    inputs.node = Node(record, now_s=asyncio.get_running_loop().time())
    return inputs.node, sockets


async def test_two_nodes_under_the_shell_of_the_docstring_call_each_other() -> None:
    turn, hub, loop = shell_of_the_docstring(), MemoryHub(), asyncio.get_running_loop()
    caller, host = shells = [listen(hub, "caller"), listen(hub, "host", "worker")]
    caller[0].peer_discovered(host[0].record.endpoints, None, loop.time())
    outcomes: list[Any] = []
    deadline_s = loop.time() + 60
    while not outcomes and loop.time() < deadline_s:
        for one, sockets in shells:
            turn(one, sockets, loop.time())
        if host[0].node_id in caller[0].membership and not caller[0].pending.calls:
            frame = request(caller[0].pending.next_id(), "worker/a")
            assert caller[0].call(host[0].node_id, frame, outcomes, None, loop.time())
        await asyncio.sleep(0.001)  # the sockets' turn
    for _, sockets in shells:
        await sockets.close()
    assert [type(outcome) for outcome in outcomes] == [Reply]
    assert bytes(outcomes[0].payload) == b"served"
