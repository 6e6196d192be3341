"""AutoGen's structured log records (logger ``autogen_core.events``), as its own runtime writes them.

Nothing is formatted unless that logger is enabled.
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


class EventLog:
    """Writes AutoGen's event records."""

    def __init__(self, payloads: PayloadRegistry) -> None:
        self._payloads = payloads
        self.enabled: Callable[[], bool] = partial(_logger.isEnabledFor, logging.INFO)
        """Whether the logger is enabled."""

    def text_of(self, message: Any) -> str:
        """Return the message as JSON text, for records and spans."""
        return self._payloads.to_log_text(message)

    def message(
        self,
        message: Any,
        sender: AgentId | None,
        receiver: AgentId | TopicId | None,
        kind: MessageKind,
        stage: DeliveryStage,
    ) -> None:
        """Log that a message was sent or delivered."""
        text = self.text_of(message)
        _logger.info(MessageEvent(payload=text, sender=sender, receiver=receiver, kind=kind, delivery_stage=stage))

    def dropped(
        self, message: Any, sender: AgentId | None, receiver: AgentId | TopicId | None, kind: MessageKind
    ) -> None:
        """Log that an intervention handler dropped a message."""
        if self.enabled():
            text = self.text_of(message)
            _logger.info(MessageDroppedEvent(payload=text, sender=sender, receiver=receiver, kind=kind))

    def handler_exception(self, message: Any, agent: AgentId, error: BaseException) -> None:
        """Log a handler's exception."""
        if self.enabled():
            text = self.text_of(message)
            _logger.info(MessageHandlerExceptionEvent(payload=text, handling_agent=agent, exception=error))

    def construction_exception(self, agent: AgentId, error: BaseException) -> None:
        """Log an agent factory's exception."""
        if self.enabled():
            _logger.info(AgentConstructionExceptionEvent(agent_id=agent, exception=error))
