"""A node's state for one peer: the link, the paths and the pending output."""

from __future__ import annotations

import math

from msgspec import Struct, field

from zmqagents.protocol.link.events import EventInbox, EventOutbox
from zmqagents.protocol.link.fragments import Reassembler
from zmqagents.protocol.link.link import Link
from zmqagents.protocol.wire.frames import ControlFrame, Credit
from zmqagents.protocol.wire.ids import NodeId, PathId, short


class HelloTimer(Struct):
    """When HELLO is repeated; maintained by ``connections/handshake.py``."""

    due_s: float | None = None
    """When the next HELLO is due; None if no response is awaited."""
    wait_s: float = 0.0
    """The current backoff; 0 before the first one on a new path."""
    ignored: tuple[int, float] | None = None
    """Our session in which a WELCOME was last ignored, and when that first happened."""


class LivenessState(Struct):
    """The evidence about a peer that can't currently be dialled; maintained by ``liveness/``."""

    pinged_s: float = -math.inf
    """When its own connection to our ROUTER last accepted a PING."""
    accepted_lost_s: float | None = None
    """When its own connection to our ROUTER was found to be lost; None while it has one, or never had."""
    stuck_since_s: float | None = None
    """Since when frames or calls have been waiting without a path."""
    verify_at_s: float | None = None
    """When to verify that it still has the link; None unless all is acknowledged and its handlers are awaited."""
    needed_since_s: float | None = None
    """Since when messages have needed a connection; it outlasts resets, and ends only when the link works."""
    has_held_events: bool = False
    """Whether events have waited for it outside its link since the last check."""
    is_reported: bool = False
    """Whether that wait has been reported."""
    seek_at_s: float = 0.0
    """When the next SEEK is due."""
    seek_wait_s: float = 0.0
    """The current backoff; 0 before the first SEEK."""


class PathTiming(Struct):
    """How slow the way to the peer is; maintained by ``liveness/timing.py``."""

    handshake_s: float | None = None
    """How long a handshake takes. It outlasts the path, until the next one has been measured."""
    path: PathId | None = None
    """The path that is being measured."""
    samples: tuple[float, ...] = ()
    """The latest measurements on it."""
    token: int = 0
    """That of the last PING."""
    pinged_s: float = -math.inf
    is_answered: bool = True
    progress: tuple[int, int, int] | None = None
    """That of the link at the last PING; None until the path can be measured."""
    ping_at_s: float = -math.inf
    wait_s: float = 0.0
    """The current backoff; 0 before the first PING."""


class SyncProgress(Struct):
    """What the peer has sent of its membership table in this session; maintained by ``gossip/``."""

    pulled_at_s: float = -math.inf
    """When the last SYNC_PULL was sent."""
    pull_wait_s: float = 0.0
    """How long to wait for its response; 0 if none is outstanding."""
    is_done: bool = False
    """Whether a response has arrived."""
    listen_again_s: float | None = None
    """When LISTEN is repeated; None unless its gossip is wanted on the link."""


class Conduct(Struct):
    """Signs in this session that the peer is faulty; maintained by ``violations.py``."""

    misfit_since_s: float | None = None
    """When data first named only one of the link's two sessions."""
    last_event: tuple[int, str] = (0, "")
    """The sequence number and the message id of its latest event."""
    stalled_at: int = -1
    """The acknowledgement of the latest PONG that proved a loss."""
    stalls: int = 0
    """How many PONGs in a row have proved a loss at ``stalled_at``, on one path."""


class Peer(Struct):
    """One peer; ``label`` is for logs and errors."""

    node_id: NodeId
    link: Link
    outbox: EventOutbox
    reassembler: Reassembler
    """The peer's incomplete large frames."""
    label: str = ""

    # Session state outside the link.
    handling: EventInbox = field(default_factory=EventInbox)
    """The peer's events that are being handled here."""
    controls: list[ControlFrame] = field(default_factory=list)
    """Control frames for the next transmission."""
    credit: Credit | None = None
    """A CREDIT that arrived ahead of its call."""
    conduct: Conduct = field(default_factory=Conduct)
    highest_call_id: int = -1
    """The highest id of the calls that the peer has made here."""
    said_bye: bool = False
    """Whether it has sent BYE in this session: it reads nothing that it has not acknowledged."""

    # The paths to it; maintained by ``connections/``.
    yields: bool = False
    """Whether, where both have dialled, the peer's connection is the one to use."""
    dialled: int | None = None
    """The number of our DEALER to it."""
    dialled_up: bool = False
    dialable: bool = False
    """Whether it has responded on a connection that we dialled, since its endpoints last changed."""
    closed_redundant: bool = False
    """Whether we have closed our connection to it as redundant, and use its connection to our ROUTER."""
    accepted: bool = False
    """Whether it has been heard on its own connection to our ROUTER, and that connection accepts our messages."""
    forwarded: int | None = None
    """The number of our DEALER to a forwarder that has it attached."""
    unforwarded_s: float | None = None
    """Since when it is attached to none of our forwarders, if it was before."""
    reported_gone: bool = False
    """Whether the forwarder reported the peer gone; otherwise the forwarder itself is lost."""
    unreachable: bool = False
    """Whether it stays a member although we can't get a connection with it."""
    violation: str = ""
    """The mistake for which its link was closed, until that is up again."""
    has_wrong_clock: bool = False
    """Whether a seal of it was refused for its age before it was a member. Nothing waits for its record then."""
    is_cut_by_clock: bool = False
    """Whether forwarders are no path to this member, because all its seals are stale."""
    bad_handshake: str = ""
    """What was wrong with its handshake, if that keeps the link down."""

    # What was last received from it, and sent to it.
    heard_s: float = 0.0
    """When anything last arrived from it."""
    gossip_heard_s: float = -math.inf
    """When its gossip last arrived from its own PUB."""
    load: int = 0
    """The calls that it was serving at its last heartbeat."""
    announced: dict[PathId, int] = field(default_factory=dict)
    """The version of our record that was last sent on each path. A message may overtake those on another path."""
    accused_version: int = 0
    """The version at which others report it dead, while we are connected to it; 0 if nobody does."""

    # State that belongs to a single component.
    hello_timer: HelloTimer = field(default_factory=HelloTimer)
    liveness: LivenessState = field(default_factory=LivenessState)
    timing: PathTiming = field(default_factory=PathTiming)
    sync: SyncProgress = field(default_factory=SyncProgress)

    def __post_init__(self) -> None:
        self.label = self.label or short(self.node_id)

    @property
    def path(self) -> PathId | None:
        """The best path: the direct connection that both sides prefer, else a forwarder's, else None."""
        if self.dialled_up and not (self.yields and self.accepted):
            return self.dialled
        return self.node_id if self.accepted else self.forwarded

    def note_announced(self, path: PathId, version: int) -> None:
        """Note that this version of our record was sent on ``path``, and forget paths that are no longer the peer's."""
        if path not in self.announced:
            paths = (self.dialled, self.node_id, self.forwarded)
            self.announced = {other: sent for other, sent in self.announced.items() if other in paths}
        self.announced[path] = version

    @property
    def has_direct_path(self) -> bool:
        """Whether its path leads through no forwarder."""
        return self.dialled_up or self.accepted

    @property
    def is_cut_off(self) -> bool:
        """Whether messages for it can't leave, and are not expected to soon."""
        return (self.unreachable and self.path is None) or (bool(self.bad_handshake) and not self.link.up)

    @property
    def awaited(self) -> bool:
        """Whether it can be or may yet be reached, and has yet to send its membership table."""
        has_connection = self.dialled is not None or self.accepted or self.forwarded is not None
        return has_connection and not (self.sync.is_done or self.unreachable or self.has_wrong_clock)

    @property
    def met_by_forwarder(self) -> bool:
        """Whether it is or was attached to one of our forwarders."""
        return self.forwarded is not None or self.unforwarded_s is not None
