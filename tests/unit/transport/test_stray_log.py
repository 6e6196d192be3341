"""Logging of dropped messages: enough to identify the sender and the reason, without flooding."""

from __future__ import annotations

import logging

import pytest

from zmqagents._logging import Log
from zmqagents.transport.drop_log import EVERY_S, MAX_SENDERS, REJECTED_EVERY_S, DropLog


@pytest.fixture
def strays() -> DropLog:
    return DropLog(Log("zmqagents.test"))


def test_first_invalid_message_of_a_sender_is_logged_at_once_with_the_reason(
    strays: DropLog, caplog: pytest.LogCaptureFixture
) -> None:
    strays.report("node-1", "not msgpack", 0.0)
    assert caplog.messages == ["dropped a message from node-1: not msgpack"]
    assert caplog.records[0].levelno == logging.WARNING


def test_flood_of_one_sender_is_one_line_and_later_its_count(strays: DropLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(1_000):
        strays.report("node-1", "not msgpack", number / 1_000)
    assert len(caplog.messages) == 1
    strays.report("node-1", "still not", EVERY_S)
    assert caplog.messages[1] == "dropped a message from node-1: still not (999 more since the last report)"


def test_flood_of_one_sender_does_not_hide_another(strays: DropLog, caplog: pytest.LogCaptureFixture) -> None:
    for label in ("node-1", "node-1", "node-2"):
        strays.report(label, "not msgpack", 0.0)
    assert [line.split()[4] for line in caplog.messages] == ["node-1:", "node-2:"]


def test_senders_beyond_the_bound_share_one_line(strays: DropLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(10 * MAX_SENDERS):
        strays.report(f"node-{number}", "not msgpack", 0.0)
    assert len(caplog.messages) == MAX_SENDERS + 1
    assert caplog.messages[-1] == "dropped a message from other senders: not msgpack"
    assert len(strays._senders) == MAX_SENDERS + 1


def test_refused_host_is_logged_once_a_minute(strays: DropLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(3):
        strays.report_rejected("10.0.0.2", "it has another key", float(number))
    strays.report_rejected("10.0.0.3", "it has none", 3.0)
    strays.report_rejected("10.0.0.2", "it has none", REJECTED_EVERY_S)
    assert caplog.messages == [
        "no connection with 10.0.0.2: it has another key",
        "no connection with 10.0.0.3: it has none",
        "no connection with 10.0.0.2: it has none (2 more since the last report)",
    ]


def test_hosts_beyond_the_bound_share_one_line(strays: DropLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(2 * MAX_SENDERS):
        strays.report_rejected(f"10.0.{number >> 8}.{number & 255}", "it has another key", 0.0)
    assert len(caplog.messages) == MAX_SENDERS + 1
    assert caplog.messages[-1].startswith("no connection with other hosts: ")
