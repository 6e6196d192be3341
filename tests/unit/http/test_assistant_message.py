"""The requests in the message that useChat gets."""

from datetime import UTC, datetime

from zmqagents.conversations import HistoryEntry, InputRequest
from zmqagents.http.ai_sdk.answer import AssistantMessage

NOW = datetime(2027, 1, 1, tzinfo=UTC)


def test_request_without_an_answer_is_dismissed_once_its_exchange_has_ended():
    ending = {"stopped": True, "failed": True}
    entries = [
        HistoryEntry("m1", "user", NOW, "Refund both."),
        HistoryEntry("m1", "assistant", NOW, requests=(InputRequest("a", "approval"), InputRequest("b", "approval"))),
        HistoryEntry("a1", "user", NOW, answers={"a": True}, **ending),
        HistoryEntry("a1", "assistant", NOW, **ending),
    ]
    parts = [part for step in AssistantMessage(entries).steps() for part in step if part["type"] == "data-request"]
    assert {part["id"]: part["data"]["state"] for part in parts} == {"a": "approved", "b": "dismissed"}
