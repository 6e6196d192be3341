"""The log of a process's latest commits."""

from zmqagents.state import ABSENT, Change, StoredRecord, Transaction, Write
from zmqagents.state.journal import MAX_BYTES, MAX_LAG_S, Committed, TransactionLog


class Key(str):
    __slots__ = ()


def job(body):
    return Transaction((Write("job", ABSENT, StoredRecord("job", 1, "queue", 5, b"header", body)),))


def as_lists(requests):
    return [[(list(writes), list(changes)) for writes, changes in request.transactions] for request in requests]


def test_later_requests_come_back_equal_and_in_order():
    changes = [Change(Key("a/1"), 2**60, None), Change("a/2", 3, b"", {"id": b"response"})]
    later = [Committed(7, [job(None), job(b"")]), Committed(6, [Transaction([Write("gone", None, None)], changes)])]
    log = TransactionLog()
    for number, write in (1, Committed(5, [job(b"kept")])), (3, later[1]), (2, later[0]):
        log.add(number, write, 0.0)
    assert as_lists(log.after(1, 0.0)) == as_lists(later)
    assert log.after(3, 0.0) == []


def test_nothing_comes_back_after_a_request_that_was_too_large_or_too_old():
    for body, now_s in (bytes(MAX_BYTES), 0.0), (b"", MAX_LAG_S + 1):
        log = TransactionLog()
        log.add(1, Committed(0, [job(body)]), 0.0)
        log.add(2, Committed(0, [job(b"")]), now_s)
        assert log.after(0, now_s) is None
