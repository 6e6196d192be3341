"""Reads tests/vectors/*.json, and turns their values into what the code takes and gives.

tests/vectors/README.md describes the files. ``tools/make_vectors`` fills in the parts and results.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import msgpack
from msgspec.structs import asdict
from zmq.utils import z85

from zmqagents.keys import curve_secret
from zmqagents.protocol.members.directory import Directory
from zmqagents.protocol.members.membership import Membership
from zmqagents.protocol.members.placement import Balancer, Policy
from zmqagents.protocol.wire import codec
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.protocol.wire.record_edits import EncodedRecord, decode_edits
from zmqagents.protocol.wire.records import (
    AppVersion,
    CensusReport,
    HostedType,
    Phase,
    Record,
    SubscriptionEntry,
    SubscriptionKind,
    apply_changes,
    decode_record,
    encode_record,
)
from zmqagents.transport.zeromq.curve import KeyPair

FOLDER = Path(__file__).parents[2] / "vectors"
VALID_FILES = (
    "control",
    "data",
    "gossip",
    "records",
    "causality",
    "stored_events",
    "releases",
    "censuses",
    "segments",
    "edits",
)
FEATURE_FIELDS = ("cause", "stamp", "token", "crashes", "requires", "release", "packed_bytes", "applies_edits")
"""Fields at the end of a frame that vectors leave out where they are nil, as nodes without the feature do."""
RECORD_FEATURE_FIELDS = ("write_behind", "keeps_agents", "censuses")
"""Fields of a record that vectors leave out where they are false or empty."""


@dataclass(frozen=True)
class Vector:
    """One case of a vector file."""

    clause: str
    name: str
    form: str
    parts: list[bytes] = field(default_factory=list)
    value: Any = None
    result: Any = None
    error: str | None = None
    decode_only: bool = False

    def __str__(self) -> str:
        return f"{self.clause} {self.name}"


def load(file: str) -> list[Vector]:
    """The vectors of one file."""
    cases: list[dict[str, Any]] = json.loads((FOLDER / f"{file}.json").read_text(encoding="utf-8"))
    return [Vector(**{**case, "parts": [read_part(part) for part in case.get("parts", ())]}) for case in cases]


def read_part(part: str | list[tuple[str, int]]) -> bytes:
    """The bytes of a part."""
    segments = [(part, 1)] if isinstance(part, str) else part
    return b"".join(bytes.fromhex(text) * times for text, times in segments)


def encode(form: str, value: Any) -> list[bytes]:
    """The parts that the value in a vector stands for."""
    if form == "envelope":
        header, *payloads = map(bytes, codec.encode_envelope(_envelope(value)))
        written = msgpack.decode(header)
        assert msgpack.encode(written) == header
        for frame, named in zip(written[-1], value["frames"], strict=True):
            _trim(frame, named)
        return [msgpack.encode(written), *payloads]
    if form == "gossip":
        return codec.encode_gossip(_gossip(value))
    return [encode_record(_record(value))]


def _trim(frame: list[Any], named: dict[str, Any]) -> None:
    """Remove the nils of FEATURE_FIELDS from the end of an encoded frame."""
    if named["kind"] == "LARGE":
        _trim(frame[2], named["frame"])
    for name in reversed(_KINDS[named["kind"]].__struct_fields__):
        if name not in FEATURE_FIELDS or frame[-1] is not None:
            return
        frame.pop()


def decode(form: str, parts: list[bytes]) -> Any:
    """What the decoder for ``form`` makes of the parts, as the value in a vector. Raises RemoteProtocolError."""
    if form == "envelope":
        envelope = codec.decode_envelope(parts)
        return {**_plain(asdict(envelope)), "frames": [_from_frame(frame) for frame in envelope.frames]}
    if form == "gossip":
        return _from_frame(codec.decode_gossip(parts))
    if form == "records":
        return _plain(codec.unpack_records(parts[0]))
    if form == "changes":
        return _plain(decode_record(apply_changes(parts[1], lambda _id, _version: parts[0]) or b""))
    if form == "edits":
        base = EncodedRecord(decode_record(parts[0]), parts[0], is_received=True)
        return _plain(base.apply(decode_edits(parts[1]), len(parts[1])).encoded)
    return _plain(decode_record(parts[0]))


def compute(form: str, value: Any) -> Any:
    """What SPEC.md computes from the value of a vector in derived.json."""
    if form == "key pair":
        pair = KeyPair(curve_secret(value["key"], value["cluster"]))
        return {"secret": _plain(z85.decode(pair.secret)), "public": _plain(pair.public_bytes)}
    nodes = [_record({**_EMPTY, **node}) for node in value["nodes"]]
    if form == "digest":
        table = Membership(nodes[0])
        for node in nodes[1:]:
            table.merge(encode_record(node), 0.0)
        return {"live count": table.live_count, "digest": _plain(table.digest)}
    directory = Directory()
    for node in nodes:
        directory.replace(None, node)
    if form == "view":
        return _plain(directory.view(value["agent type"]))
    return _plain(sorted(_places(directory, value["agent"], _bytes_in(value["sender"]))))


def _places(directory: Directory, agent: str, sender: bytes) -> set[bytes]:
    agent_type = agent_type_of(agent)
    policy = directory.policy(agent_type)
    assert isinstance(policy, Policy)
    if policy.keyed or directory.instance_host(agent):
        return {home} if (home := directory.home(agent)) else set()
    hosts = directory.hosts(agent_type)
    draws = itertools.cycle(number / 97 for number in range(97))
    found = {Balancer().choose(policy, agent_type, hosts, sender, lambda _: 0, lambda: next(draws)) for _ in range(97)}
    return {host for host in found if host}


def kind_name(kind: type) -> str:
    """``SyncPull`` as SPEC.md writes it: ``SYNC_PULL``."""
    return re.sub(r"(?<=.)(?=[A-Z])", "_", kind.__name__).upper()


KINDS: tuple[type[Any], ...] = (*f.KINDS, codec.Heartbeat, codec.Delta)
_KINDS = {kind_name(kind): kind for kind in KINDS}


def _from_frame(frame: Any) -> dict[str, Any]:
    fields = asdict(frame) if isinstance(frame, f.WireStruct) else frame._asdict()
    fields = {name: item for name, item in fields.items() if item is not None or name not in FEATURE_FIELDS}
    return {"kind": kind_name(type(frame)), **_plain(fields)}


def _to_frame(value: dict[str, Any]) -> Any:
    named = {name: _bytes_in(item) for name, item in value.items() if name != "kind"}
    return _KINDS[value["kind"]](**named)


def _envelope(value: dict[str, Any]) -> f.Envelope:
    named = {name: _bytes_in(item) for name, item in value.items() if name != "frames"}
    return f.Envelope(frames=[_to_frame(frame) for frame in value["frames"]], **named)


def _gossip(value: dict[str, Any]) -> codec.Gossip:
    gossip: codec.Gossip = _to_frame(value)
    return gossip


_EMPTY: dict[str, Any] = {
    "version": 1,
    "phase": "ACTIVE",
    "instance_id": "",
    "cluster": "",
    "endpoints": [],
    "gossip_endpoints": [],
    "protocol": [1, 1],
    "types": {},
    "pinned": [],
    "subscriptions": {},
    "readable": {},
    "load": 0,
}


def _record(value: dict[str, Any]) -> Record:
    named = _bytes_in(value)
    return Record(
        **{
            **named,
            "phase": Phase[named["phase"]],
            "endpoints": tuple(named["endpoints"]),
            "gossip_endpoints": tuple(named["gossip_endpoints"]),
            "protocol": tuple(named["protocol"]),
            "types": {name: _hosted(item) for name, item in named["types"].items()},
            "censuses": {name: CensusReport(**item) for name, item in named.get("censuses", {}).items()},
            "pinned": frozenset(named["pinned"]),
            "features": frozenset(named.get("features", ())),
            "subscriptions": {name: _subscription(item) for name, item in named["subscriptions"].items()},
            "readable": {name: tuple(item) for name, item in named["readable"].items()},
        }
    )


def _hosted(value: dict[str, Any]) -> HostedType:
    release = value.get("release")
    return HostedType(
        **{**value, "release": release and AppVersion(**{**release, "messages": frozenset(release["messages"])})}
    )


def _subscription(value: dict[str, Any]) -> SubscriptionEntry:
    return SubscriptionEntry(**{**value, "kind": SubscriptionKind[value["kind"]]})


def _plain(value: Any) -> Any:
    """The value with nothing in it but what JSON has."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, (Phase, SubscriptionKind)):
        return value.name
    if isinstance(
        value, (Record, HostedType, AppVersion, CensusReport, SubscriptionEntry, f.CausalPast, f.Stamp, f.Requirement)
    ):
        fields = [(name, item) for name, item in asdict(value).items() if item or name not in RECORD_FEATURE_FIELDS]
        return {name: _plain(item) for name, item in fields if item is not None or name not in FEATURE_FIELDS}
    if isinstance(value, f.WireStruct):
        return _from_frame(value)
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, frozenset):
        return sorted(value)
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    return value


def _bytes_in(value: Any) -> Any:
    """The value with its ``{"hex": text}`` made bytes."""
    if isinstance(value, dict) and value.get("kind") in _KINDS:
        return _to_frame(value)
    for kind in (f.CausalPast, f.Stamp, f.Requirement):
        if isinstance(value, dict) and tuple(value) == kind.__struct_fields__:
            return kind(*map(_bytes_in, value.values()))
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"]) if value.keys() == {"hex"} else {k: _bytes_in(v) for k, v in value.items()}
    return [_bytes_in(item) for item in value] if isinstance(value, list) else value
