"""Text from peers cannot break a log line or control a terminal."""

from __future__ import annotations

import logging

import pytest

import zmqagents.forwarder.service
import zmqagents.runtime.runtime  # noqa: F401 - both for their loggers
from zmqagents._logging import Log, get_logger, log_to_stderr
from zmqagents._text import printable

FORGED = "worker\x1b[2J\r\n\x9b1m\u2028\u202e é\xa0"
SHOWN = r"worker\x1b[2J\r\n\x9b1m\u2028\u202e" + " é\xa0"


def test_control_characters_are_escaped() -> None:
    assert printable(FORGED) == SHOWN
    assert printable("one\n\ttwo\r\x07 \ud800", lines=True) == "one\n\ttwo\\r\\x07 \\ud800"


def test_log_line_stays_one_line_whatever_it_contains(caplog: pytest.LogCaptureFixture) -> None:
    get_logger().warning("%s has left", FORGED)
    assert caplog.messages == [f"{SHOWN} has left"]


def test_traceback_in_the_log_cannot_control_the_terminal(caplog: pytest.LogCaptureFixture) -> None:
    get_logger().warning("it failed", exc_info=ValueError("\x1b[2J"))
    assert r"ValueError: \x1b[2J" in caplog.text
    assert "\x1b" not in caplog.text


def test_long_text_of_an_exception_is_cut_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    get_logger().warning("it failed", exc_info=ValueError("x" * 1_000_000))
    assert "... (1,000,000 characters)" in caplog.text
    assert len(caplog.text) < 20_000


def test_unprintable_log_argument_does_not_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    class Mute:
        def __str__(self) -> str:
            raise ValueError

    monkeypatch.setattr(logging, "raiseExceptions", False)
    logger = get_logger("zmqagents.mute")
    logger.propagate = False
    logger.addHandler(logging.StreamHandler())
    logger.warning("%s", Mute())


def test_every_logger_of_the_package_is_sanitized() -> None:
    made = logging.root.manager.loggerDict
    ours = {name: one for name, one in made.items() if name.startswith("zmqagents") and isinstance(one, logging.Logger)}
    assert {"zmqagents", "zmqagents.forwarder", "zmqagents.discovery.static"} <= set(ours)
    assert [name for name, logger in ours.items() if get_logger().filters[0] not in logger.filters] == []


def test_own_process_escapes_the_records_of_any_logger(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        log_to_stderr("%(message)s")
        logging.getLogger("some.library").warning("it got %s", FORGED)
    assert capsys.readouterr().err == f"it got {SHOWN}\n"


def test_record_has_its_name_and_the_place_of_its_call(caplog: pytest.LogCaptureFixture) -> None:
    log = Log()
    log.warning("tea-cold", "the tea is %s", "cold")
    log.warn_once("tea-gone", None, "the tea is gone")
    assert [(one.zmqagents_name, one.message) for one in caplog.records] == [
        ("tea-cold", "the tea is cold"),
        ("tea-gone", "the tea is gone"),
    ]
    assert {(one.name, one.pathname) for one in caplog.records} == {("zmqagents", __file__)}


def test_warning_is_logged_once_for_each_name_key_and_log(caplog: pytest.LogCaptureFixture) -> None:
    for log in (Log(), Log()):
        for name, key in [("cold", "tea"), ("cold", "soup"), ("gone", "tea")] * 2:
            log.warn_once(name, key, "the %s is %s", key, name)
    assert caplog.messages == ["the tea is cold", "the soup is cold", "the tea is gone"] * 2


def test_record_is_due_again_an_interval_after_it_was_last_logged() -> None:
    log = Log()
    assert [now_s for now_s in (0, 59, 60, 119, 130) if log.is_due("cold", every_s=60, now_s=now_s)] == [0, 60, 130]


@pytest.mark.parametrize(("is_silent", "logged"), [(False, "abca"), (True, "ab")])
def test_full_log_forgets_its_oldest_key_or_falls_silent(is_silent: bool, logged: str) -> None:
    log = Log(max_keys=2, is_silent_when_full=is_silent)
    assert "".join(key for key in "abcba" if log.is_due("cold", key)) == logged


def test_forgotten_key_is_due_again() -> None:
    log = Log()
    assert all(log.is_due("cold", key) for key in "ab")
    log.forget("cold", lambda key: key == "a")
    assert [log.has_logged("cold", key) for key in "ab"] == [False, True]
    log.forget("cold")
    assert log.is_due("cold", "b")


def test_logger_class_of_the_application_gets_each_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []

    class Alerting(logging.Logger):
        def warning(self, msg, *args, **options):
            seen.append("warning")
            super().warning(msg, *args, **options)

        def _log(self, level, msg, args, exc_info=None, extra=None):  # as before Python 3.8 added stacklevel
            seen.append(msg % args)

    monkeypatch.setattr("zmqagents._logging.get_logger", Alerting)
    Log().warning("tea-cold", "the tea is %s", "cold")
    assert seen == ["warning", "the tea is cold"]
