"""A runtime that is fed data frames directly, as if a peer had sent them, and the frames that it sends back."""

from __future__ import annotations

import pytest

from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from zmqagents import ZmqAgentRuntime
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.wire import frames as f


class ByHand:
    """``runtime`` and its responses to ``peer``, which from now on reads only those."""

    def __init__(self, runtime: ZmqAgentRuntime, peer: ZmqAgentRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
        running = lifecycle_of(runtime).running
        assert running is not None
        self.runtime = runtime
        self.running = running
        self.peer_id = node_of(peer).node_id
        self.answers: list[f.Reply | f.Error] = []
        self._number = 0

        def receive(peer: Peer, numbered: list[tuple[int, f.DataFrame]], now_s: float) -> None:
            self.answers += [frame for _, frame in numbered if isinstance(frame, (f.Reply, f.Error))]

        monkeypatch.setattr(node_of(peer)._traffic, "receive", receive)

    def feed(self, *frames: f.DataFrame) -> None:
        """Deliver the frames back to back."""
        node = self.running.node
        numbered = list(enumerate(frames, self._number + 1))
        self._number += len(frames)
        node._traffic.receive(node._state.peer(self.peer_id), numbered, self.running.driver.now_s)
        self.running.driver.perform()

    async def to(self, frame: f.Request | f.Agent) -> f.Reply | f.Error:
        """The response to one frame."""
        self.feed(frame)
        await eventually(lambda: self.answers)
        return self.answers.pop()
