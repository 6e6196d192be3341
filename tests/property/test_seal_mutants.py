"""Each rule of SPEC.md section 12.7 is undone once, and a property or a vector must notice.

Rules 1 and 2 concern sockets: see ``tests/integration/forwarder/test_sealed.py``.
"""

import inspect
import textwrap
from typing import NamedTuple

import pytest

pytest.importorskip("cryptography")

from tests.property import test_seals
from tests.property.test_sealed_cluster_machine import try_each_property
from tests.unit.transport.test_seal_vectors import VECTORS, result_of
from zmqagents.protocol.connections import unsealed
from zmqagents.protocol.connections.forwarders import Attachments
from zmqagents.transport import stamps
from zmqagents.transport.sealed_paths import SealedPaths
from zmqagents.transport.sealing import Seals
from zmqagents.transport.stamps import ReceivedStamps


class Undone(NamedTuple):
    """The function's source gets ``new`` in place of ``old``, and ``check`` then fails with ``symptom``."""

    rule: str
    function: object
    old: str
    new: str
    check: object
    symptom: str = ""


def cluster():
    try_each_property()


def vectors():
    for vector in VECTORS:
        assert result_of(vector["form"], vector["value"]) == vector["result"], vector["name"]


def size_limit():
    test_seals.test_message_over_the_limit_is_refused_before_it_is_copied()


def frame_limit():
    test_seals.test_forwarder_may_send_four_frames_at_a_time()


UNDONE = [
    Undone("2 envelopes are sealed", Seals.seal, "parts[0][_DESTINATION] == ANYONE", "True", cluster, "can read"),
    Undone("3 stamps rise", stamps.next_stamp, "last + 1", "now_us", vectors, "stamps rise"),
    Undone("3 stamps return", stamps.next_stamp, " < now_us + MAX_AGE_US", "", vectors, "set back by over"),
    Undone("4 nonces are random", Seals._encrypt, "self._random_bytes(", "bytes(", cluster, "nonce is used twice"),
    Undone("4 each sender has its key", Seals._derive_ciphers, "source + ", "", vectors),
    Undone("4 keys change", Seals._derive_ciphers, "generation.to_bytes", "(6705522).to_bytes", vectors),
    Undone("5 parts stay small", Seals.seal, "max(map(len, parts)) + _SLACK_BYTES", "1 << 30", vectors, "is cut"),
    Undone("6 size", Seals.open, "sum(map(len, parts)) > MAX_BYTES", "False", size_limit),
    Undone("7 source", Seals.open, "source == self._node_id", "False", vectors, "of the node itself"),
    Undone("7 destination", Seals.open, "data[_DESTINATION] != self._node_id", "False", cluster, "opens"),
    Undone("8 old stamps", stamps.is_stale, "abs(now_us - stamp)", "stamp - now_us", cluster, "old recording"),
    Undone("8 future stamps", stamps.is_stale, "abs(now_us - stamp)", "now_us - stamp", vectors, "ahead is refused"),
    Undone("9 order", ReceivedStamps.admit, "stamp <= sender.last_on(path)", "False", cluster, "twice"),
    Undone("9 new paths", stamps._Sender.last_on, "path, self.first", "path, 0", vectors, "first envelope"),
    Undone("9 clocks set back", ReceivedStamps.admit, "> now_us + MAX_AGE_US", "< 0", vectors, "heard again"),
    Undone("10 gossip", Seals.open, "len(opened) == _HEARTBEAT_PARTS", "True", cluster, "twice|its start"),
    Undone("11 unsealed", SealedPaths.receive, "receive_from_forwarder", "receive", cluster, "has not opened"),
    Undone("11 frames", unsealed.decode_unsealed, "> MAX_FRAMES", "> 1_000", frame_limit),
    Undone("11 texts", unsealed._with_own_text, '_BYE_TEXTS.get(frame.code, "")', "frame.text", cluster, "is quoted"),
    Undone("11 rosters", Attachments._contact_unknown, "min(count, capacity)", "count", cluster, "peers holds"),
    Undone(
        "12 a refusal changes nothing",
        Seals.open,
        "plaintext = self._decrypt(",
        "self._received.admit(source, path, stamp, now_us=self._wall_us()); plaintext = self._decrypt(",
        vectors,
    ),
    Undone("13 either key opens", Seals._decrypt, "continue", "break", cluster, "two rounds"),
    Undone("13 the first key seals", Seals._encrypt, "KEY_SHIFT)[0]", "KEY_SHIFT)[-1]", vectors, "first of two"),
]


@pytest.mark.parametrize("undone", UNDONE, ids=lambda undone: undone.rule)
def test_rule_that_is_undone_is_noticed(undone, monkeypatch):
    source = textwrap.dedent(inspect.getsource(undone.function))
    assert source.count(undone.old) == 1, f"{undone.function.__qualname__} has changed: update its mutant"
    defined = {}
    exec(f"from __future__ import annotations\n{source.replace(undone.old, undone.new)}", {}, defined)
    monkeypatch.setattr(undone.function, "__code__", defined[undone.function.__name__].__code__)
    with pytest.raises((AssertionError, pytest.fail.Exception), match=undone.symptom or None):
        undone.check()
