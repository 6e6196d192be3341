"""Hypothesis strategies for the wire protocol: frames, envelopes, gossip, records and corrupted bytes."""

from __future__ import annotations

from typing import Any

import msgpack
from hypothesis import strategies as st
from msgspec.structs import replace

from zmqagents._text import has_control
from zmqagents.protocol.wire import bounds, codec
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import ANYONE, NodeId
from zmqagents.protocol.wire.records import HostedType, Phase, Record, SubscriptionEntry, SubscriptionKind

# The edges of msgpack's and CBOR's forms of a number are drawn more often than chance would.
uints = st.one_of(
    st.integers(0, bounds.MAX_UINT),
    st.sampled_from([0, 23, 24, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, bounds.MAX_UINT]),
)
texts = st.text(max_size=40)
payloads = st.binary(max_size=100)
node_ids: st.SearchStrategy[NodeId] = st.binary(min_size=16, max_size=16).filter(lambda value: value[0] != 0)
agent_types = st.text(st.characters(codec="utf-8", exclude_characters="/"), min_size=1, max_size=20)
agent_ids = st.builds("{}/{}".format, agent_types, texts)
contexts: st.SearchStrategy[f.Context] = st.none() | st.dictionaries(texts, texts, max_size=4)

_senders = st.none() | agent_ids
_timeouts = st.none() | uints
_versions = st.lists(st.tuples(node_ids, uints, st.booleans()), max_size=4)
_deaths = st.lists(st.tuples(node_ids, uints), max_size=4)
_nodes = st.lists(node_ids, max_size=4)
_stamps = st.builds(f.Stamp, node_ids, st.binary(max_size=4), uints, payloads)
_causes = st.none() | st.builds(f.CausalPast, payloads, st.lists(_stamps, max_size=2).map(tuple))
_pushed = st.lists(payloads, max_size=3).map(codec.pack_records)

control_kinds: dict[type[Any], st.SearchStrategy[Any]] = {
    f.Hello: st.builds(f.Hello, uints, uints, texts, uints, payloads),
    f.Welcome: st.builds(f.Welcome, uints, texts, uints, payloads),
    f.Ack: st.builds(f.Ack, st.booleans()),
    f.Ping: st.builds(f.Ping, uints, uints),
    f.Pong: st.builds(f.Pong, uints),
    f.Bye: st.builds(f.Bye, uints, texts),
    f.SyncPull: st.builds(f.SyncPull, uints, _versions),
    f.SyncPush: st.builds(f.SyncPush, uints, st.booleans(), _deaths, _pushed),
    f.Probe: st.builds(f.Probe, uints, node_ids),
    f.Probed: st.builds(f.Probed, uints, node_ids, st.booleans()),
    f.Attach: st.builds(f.Attach, uints, uints, texts, uints),
    f.Roster: st.builds(f.Roster, uints, st.booleans(), st.booleans(), _nodes, _nodes),
    f.Listen: st.builds(f.Listen, st.booleans(), _nodes, _nodes),
    f.Seek: st.builds(f.Seek, node_ids, node_ids),
    f.SegmentAck: st.builds(f.SegmentAck, uints, uints),
}
data_kinds: dict[type[Any], st.SearchStrategy[Any]] = {
    f.Request: st.builds(
        f.Request, uints, agent_ids, texts, _senders, texts, texts, _timeouts, uints, contexts, payloads, cause=_causes
    ),
    f.Reply: st.builds(f.Reply, uints, texts, texts, payloads),
    f.Error: st.builds(f.Error, uints, uints, texts, texts, payloads),
    f.Cancel: st.builds(f.Cancel, uints),
    f.AnswerPart: st.builds(f.AnswerPart, uints, texts, texts, payloads),
    f.Credit: st.builds(f.Credit, uints, uints),
    f.Event: st.builds(
        f.Event,
        texts,
        texts,
        texts,
        _senders,
        st.lists(agent_ids, min_size=1, max_size=4),
        texts,
        texts,
        uints,
        contexts,
        payloads,
        cause=_causes,
        stamp=st.none() | _stamps,
    ),
    f.EventDone: st.builds(f.EventDone, st.lists(uints, max_size=6)),
    f.Agent: st.builds(f.Agent, uints, uints, st.just("") | agent_ids, _timeouts, payloads),
    f.Census: st.builds(f.Census, uints, agent_types, st.binary(min_size=8, max_size=8)),
    f.Claim: st.builds(f.Claim, uints, st.booleans(), st.lists(agent_ids, max_size=4)),
    f.Rival: st.builds(f.Rival, agent_ids, node_ids),
    f.Yield: st.builds(f.Yield, agent_ids),
    f.Disclaim: st.builds(f.Disclaim, agent_ids),
    f.Moved: st.builds(f.Moved, agent_ids, node_ids),
    f.EventQuery: st.builds(f.EventQuery, agent_ids, _stamps),
    f.EventSettled: st.builds(f.EventSettled, agent_ids, _stamps),
    f.Segment: st.builds(
        f.Segment, st.integers(0, 900), st.integers(1_000, 2_000), st.binary(min_size=1, max_size=100)
    ),
    f.IdleQuery: st.builds(f.IdleQuery, uints),
    f.IdleReport: st.builds(f.IdleReport, uints, uints, st.lists(agent_ids, max_size=3), _nodes, st.booleans()),
}
_large = st.one_of(*(data_kinds[kind] for kind in (f.Request, f.Reply, f.AnswerPart, f.Event, f.Agent)))
data_kinds[f.Large] = st.builds(
    f.Large, st.integers(1, bounds.MAX_UINT), _large.map(lambda frame: replace(frame, payload=b""))
)
data_kinds[f.Piece] = st.builds(f.Piece, uints, payloads)
control_frames: st.SearchStrategy[f.ControlFrame] = st.one_of(*control_kinds.values())
data_frames: st.SearchStrategy[f.DataFrame] = st.one_of(*data_kinds.values())


def envelopes_of(frames: st.SearchStrategy[Any], *, data: bool) -> st.SearchStrategy[f.Envelope]:
    """Envelopes of one to six such frames."""
    numbers = st.integers(1, bounds.MAX_UINT) if data else st.just(0)
    sessions = st.integers(1, bounds.MAX_UINT) if data else uints
    batches = st.lists(frames, min_size=1, max_size=6)
    return st.builds(f.Envelope, node_ids, node_ids, sessions, numbers, uints, uints, batches)


_to_anyone = st.one_of(*(control_kinds[kind] for kind in (f.Ping, f.Attach, f.Listen, f.Bye)))
_greetings = st.builds(
    f.Envelope, node_ids, st.just(ANYONE), uints, st.just(0), uints, uints, st.lists(_to_anyone, min_size=1)
)
envelopes: st.SearchStrategy[f.Envelope] = st.one_of(
    envelopes_of(control_frames, data=False), envelopes_of(data_frames, data=True), _greetings
)
gossip: st.SearchStrategy[codec.Gossip] = st.one_of(
    st.builds(codec.Heartbeat, node_ids, uints, uints, st.binary(min_size=8, max_size=8), uints),
    st.builds(codec.Delta, node_ids, st.lists(payloads, max_size=4), _deaths),
)

_labels = st.text(max_size=60).filter(lambda text: not has_control(text))  # 4 bytes a character at most
_endpoints = st.lists(texts, max_size=4).map(tuple)
_content_types = st.lists(texts, max_size=3).map(tuple)
_idempotent = st.frozensets(texts, max_size=3)
subscription_entries = st.one_of(
    st.builds(SubscriptionEntry, st.sampled_from(SubscriptionKind), texts, agent_types),
    st.just(SubscriptionEntry(SubscriptionKind.OPAQUE, "", "")),
)
records: st.SearchStrategy[Record] = st.builds(
    Record,
    node_id=node_ids,
    version=st.integers(1, bounds.MAX_UINT),
    phase=st.sampled_from(Phase),
    instance_id=_labels,
    cluster=_labels,
    endpoints=_endpoints,
    gossip_endpoints=_endpoints,
    protocol=st.tuples(uints, uints).map(lambda pair: (min(pair), max(pair))),
    types=st.dictionaries(agent_types, st.builds(HostedType, texts, uints, _idempotent), max_size=5),
    pinned=st.frozensets(agent_ids, max_size=5),
    subscriptions=st.dictionaries(texts, subscription_entries, max_size=5),
    readable=st.dictionaries(texts, _content_types, max_size=5),
    load=uints,
    max_payload_bytes=uints,
    started_ms=uints,
    quiet=uints,
    guest=uints,
    features=st.frozensets(texts, max_size=3),
)

_scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    texts,
    st.binary(max_size=20),
)
_ext_types = st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=4))
msgpack_values = st.recursive(
    _scalars,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(texts, inner, max_size=3) | _ext_types,
    max_leaves=12,
)
"""Anything that msgpack can hold."""


@st.composite
def damaged(draw: st.DrawFn, whole: st.SearchStrategy[bytes]) -> bytes:
    """Bytes of which some were changed, put in, taken out or cut off."""
    data = bytearray(draw(whole))
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, len(data)))
        how = draw(st.sampled_from(["change", "put in", "take out", "cut off"]))
        if how == "change" and at < len(data):
            data[at] = draw(st.integers(0, 255))
        elif how == "put in":
            data[at:at] = draw(st.binary(min_size=1, max_size=4))
        elif how == "take out":
            del data[at : at + draw(st.integers(1, 4))]
        elif how == "cut off":
            del data[at:]
    return bytes(data)
