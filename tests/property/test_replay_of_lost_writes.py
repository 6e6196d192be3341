"""Three processes write at random, and a failover loses the end of that history."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field

from hypothesis import given
from hypothesis import strategies as st

from zmqagents.state import ABSENT, Change, Row, StoredRecord, Transaction, Write
from zmqagents.state.chunks import digest_of
from zmqagents.state.journal import Claimed, Committed, Forgot
from zmqagents.state.replay import Replay, in_order, keys_in

PROCESSES = range(3)
MOVES = ("claim", "submit", "submit", "wake", "finish", "finish", "replace", "delete row", "forget")
histories = st.lists(st.tuples(st.sampled_from(PROCESSES), st.sampled_from(MOVES), st.sampled_from("ab")), max_size=40)


@dataclass
class Server:
    rows: dict = field(default_factory=dict)
    records: dict = field(default_factory=dict)

    def row(self, key):
        return self.rows.get(key, Row(key, 0, None))

    def apply(self, transaction):
        writes, changes = transaction
        assert all(one.expected in (None, getattr(self.records.get(one.key), "version", ABSENT)) for one in writes)
        assert all(one.version == self.rows[one.key].version for one in changes)
        for key, _, record in writes:
            former = self.records.pop(key, None)
            if record is not None:
                self.records[key] = record._replace(body=former.body) if record.body is None else record
        for key, version, value, _ in changes:
            self.rows[key] = Row(key, version, value)
            if not value:
                del self.rows[key]

    def reinstate(self, versions):
        self.rows.update((key, self.row(key)._replace(version=version)) for key, version in versions.items())

    def replay(self, logs):
        writes = in_order(logs)
        rows, records = keys_in(writes)
        stored = {key: self.records.get(key) for key in records}
        return Replay(writes, map(self.row, rows), dict.fromkeys(rows, 0), stored)

    def repair(self, logs):
        replay = self.replay(logs)
        self.reinstate(replay.claims())
        self.apply(replay.transaction())
        return replay

    def contents(self):
        return {key: row.value for key, row in self.rows.items() if row.value}, self.records


def failover(history, replicated):
    """The primary, a replica that has the first moves, and the lost writes of each process."""
    primary, replica, logs, holders = Server(), Server(), [[] for _ in PROCESSES], {}
    for time, (process, move, agent) in enumerate(history, 1):
        log = logs[process] if time > replicated else []

        def commit(*writes, changes=(), log=log, time=time):
            primary.apply(Transaction(writes, changes))
            log.append(Committed(time, [Transaction(writes, changes)]))

        is_on_row = move in ("claim", "finish", "delete row")
        if is_on_row and (move == "claim" or holders.get(agent) != process or agent not in primary.rows):
            holders[agent] = process
            primary.reinstate({agent: time})
            log.append(Claimed(time, agent, time, digest_of(primary.row(agent).value or b"")))
        row = primary.row(agent)
        job = next((one for key, one in sorted(primary.records.items()) if one.queue == agent), None)
        if move == "submit":
            commit(Write(f"job{time}", ABSENT, StoredRecord(f"job{time}", time, agent, 0, b"", b"message")))
        elif move == "wake" and job:
            commit(Write(job.key, job.version, job._replace(version=time, body=None)))
        elif move == "finish" and job:
            ended = Write(job.key, job.version, job._replace(version=time, queue="finished", body=b"result"))
            commit(ended, changes=[Change(agent, row.version, (row.value or b"") + f"{job.key} ".encode())])
        elif move == "replace":
            commit(Write("reminder", None, StoredRecord("reminder", time, "due", time, b"", b"") if job else None))
        elif move == "delete row":
            commit(changes=[Change(agent, row.version, b"")])
        elif move == "forget":
            primary.rows.pop(agent, None)
            log.append(Forgot(time, [agent]))
        if time <= replicated:
            replica = copy.deepcopy(primary)
    return primary, replica, logs


@given(histories, st.integers(0, 15), st.booleans())
def test_all_logs_restore_what_the_primary_had(history, replicated, was_interrupted):
    primary, replica, logs = failover(history, replicated)
    if was_interrupted:
        replica.reinstate(replica.replay(logs).claims())
    replay = replica.repair(logs)
    assert (replay.refused, replay.refused_rows) == (0, set())
    assert replica.contents() == primary.contents()


@given(histories, st.integers(0, 15), st.sampled_from(PROCESSES))
def test_no_state_includes_an_unfinished_job_if_a_log_is_missing(history, replicated, ended):
    _, replica, logs = failover(history, replicated)
    del logs[ended]
    replica.repair(logs)
    states, records = replica.contents()
    assert all(records[job].queue == "finished" for state in states.values() for job in state.decode().split())


@given(histories, st.integers(0, 15))
def test_row_that_was_claimed_after_the_failover_is_left_alone(history, replicated):
    _, replica, logs = failover(history, replicated)
    replica.rows["a"] = theirs = Row("a", 99, b"theirs")
    replica.repair(logs)
    assert replica.rows["a"] == theirs
