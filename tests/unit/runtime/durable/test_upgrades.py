"""Records that earlier releases have stored are read in today's form. tests/compatibility has their whole stores."""

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Kind, encode_header
from zmqagents.runtime.durable.store.upgrades import upgraded_entry, upgraded_message
from zmqagents.state.records import StoredRecord
from zmqagents.state.upgrades import CLUSTER_RETENTION_MS, UNINDEXED_STARTS, upgraded_starts

JOB = DurableMessage(Kind.JOB, "shop/ann", "order", "Order", created_us=1_000, due_ms=DAY_MS + 70, version=3)
STEP = Entry("step", (("charge", 0),), 5, outcome="failed", index=12)


def stored(job, prefix=b""):
    return StoredRecord(job.key, job.version, job.queue, job.due_ms, prefix + encode_header(job))


@pytest.mark.parametrize("prefix", [b"", b"\x91", b"\x91\x91", b"\x92\x08"], ids=["plain", "0.3.0", "0.4.0", "0.8.0"])
def test_header_is_unwrapped(prefix):
    assert upgraded_message(stored(JOB, prefix)) == JOB


@pytest.mark.parametrize(
    ("fields", "changed_ms"),
    [
        ({"state": "succeeded"}, 70),
        ({"state": "succeeded", "changed_ms": 50}, 50),
        ({"state": "failed", "dead": True}, 0),
        ({"state": "running"}, 0),
    ],
)
def test_finished_job_of_0_2_0_has_changed_one_retention_before_its_expiry(fields, changed_ms):
    assert upgraded_message(stored(replace(JOB, **fields))).changed_ms == changed_ms


@pytest.mark.parametrize(
    "header",
    [
        encode(STEP),
        encode(replace(STEP, index=0)),
        encode({"entry": STEP, "kind": "sleep", "path": (), "started_ms": 0, "epoch": -1}),
        b"\x92\x08" + encode(STEP),
    ],
    ids=["plain", "0.3.0", "0.4.0", "0.8.0"],
)
def test_entry_is_unwrapped_and_has_its_index(header):
    assert upgraded_entry(StoredRecord("journal/shop/ann/ab/12", 1, "entries", 0, header)) == STEP


def test_jobs_may_lack_positions_until_their_cluster_first_looks():
    until_ms, [write] = upgraded_starts([StoredRecord(UNINDEXED_STARTS + "shop", 1, "", 5, b"")], "shop", 100)
    assert until_ms == 101
    assert upgraded_starts([write.record], "shop", 200) == (101, [])


def test_jobs_may_lack_positions_while_another_cluster_may_run():
    start = StoredRecord(UNINDEXED_STARTS + "other", 1, "", 5, b"")
    assert upgraded_starts([start], "shop", 100) == (5 + CLUSTER_RETENTION_MS, [])
