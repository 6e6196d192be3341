"""AutoGen's structured log records (logger ``autogen_core.events``), as its own runtime writes them.

Nothing is formatted unless that logger is enabled. The records of conversations lack their contents: many applications
log at INFO, and each page load would write a whole history with its files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from autogen_core import EVENT_LOGGER_NAME, AgentId, TopicId
from autogen_core.logging import (
    AgentConstructionExceptionEvent,
    DeliveryStage,
    MessageDroppedEvent,
    MessageEvent,
    MessageHandlerExceptionEvent,
    MessageKind,
)

from zmqagents.runtime.serialization.registry import PayloadRegistry

_logger = logging.getLogger(EVENT_LOGGER_NAME)

_WITHHELD = f"Not logged: to see conversations, set the logger {EVENT_LOGGER_NAME} to DEBUG"
_CONVERSATION_MODULES = (
    "zmqagents.agent_framework.",
    "zmqagents.agentchat.",
    "zmqagents.conversations.",
    "zmqagents.runtime.durable.store.reports",
)


class EventLog:
    """Writes AutoGen's event records."""

    def __init__(
        self, payloads: PayloadRegistry, may_be_conversation: Callable[[AgentId], bool] = lambda _: False
    ) -> None:
        self._may_be_conversation = may_be_conversation
        self._payloads = payloads
        self.enabled: Callable[[], bool] = partial(_logger.isEnabledFor, logging.INFO)
        """Whether the logger is enabled."""

    def text_of(self, message: Any) -> str:
        """Return the message as JSON text, for records and spans."""
        return self._payloads.to_log_text(message)

    def _payload_of(self, message: Any, callee: AgentId | TopicId | None) -> str:
        """Return the text for a record. A conversation also takes a plain string, and responds with one."""
        is_text_turn = isinstance(message, str) and isinstance(callee, AgentId) and self._may_be_conversation(callee)
        is_private = is_text_turn or type(message).__module__.startswith(_CONVERSATION_MODULES)
        return _WITHHELD if is_private and _logger.level != logging.DEBUG else self.text_of(message)

    def message(
        self,
        message: Any,
        sender: AgentId | None,
        receiver: AgentId | TopicId | None,
        kind: MessageKind,
        stage: DeliveryStage,
    ) -> None:
        """Log that a message was sent or delivered."""
        text = self._payload_of(message, sender if kind is MessageKind.RESPOND else receiver)
        _logger.info(MessageEvent(payload=text, sender=sender, receiver=receiver, kind=kind, delivery_stage=stage))

    def dropped(
        self, message: Any, sender: AgentId | None, receiver: AgentId | TopicId | None, kind: MessageKind
    ) -> None:
        """Log that an intervention handler dropped a message."""
        if self.enabled():
            text = self._payload_of(message, sender if kind is MessageKind.RESPOND else receiver)
            _logger.info(MessageDroppedEvent(payload=text, sender=sender, receiver=receiver, kind=kind))

    def handler_exception(self, message: Any, agent: AgentId, error: BaseException) -> None:
        """Log a handler's exception."""
        if self.enabled():
            text = self._payload_of(message, agent)
            error = Exception(type(error).__name__) if text is _WITHHELD else error  # its text may quote the message
            _logger.info(MessageHandlerExceptionEvent(payload=text, handling_agent=agent, exception=error))

    def construction_exception(self, agent: AgentId, error: BaseException) -> None:
        """Log an agent factory's exception."""
        if self.enabled():
            _logger.info(AgentConstructionExceptionEvent(agent_id=agent, exception=error))
