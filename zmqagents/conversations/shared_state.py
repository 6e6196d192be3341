"""The state that an agent shares with its client. The adapter's state holds it, so it is rolled back with a turn."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.history.phases import Idle, Paused
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.messages import to_json
from zmqagents.errors import SharedStateError


@dataclass(frozen=True)
class SharedKeys:
    """The shared state in one snapshot of a conversation. Methods that take a client's state raise SharedStateError."""

    keys: Collection[str]
    adapter: Adapter[Any]
    state: Any
    transcript: Transcript

    def values(self) -> dict[str, Any]:
        """Return what a client sees. A paused turn has not changed the adapter's state yet."""
        phase = self.transcript.phase
        paused = phase.paused.get("shared_state", {}) if isinstance(phase, Paused) else {}
        return dict(to_json(self.listed({**self.adapter.shared_values(self.state, self.keys), **paused})))

    def listed(self, sent: Any) -> dict[str, Any]:
        """Return the items of a state that have these keys."""
        if self.keys and sent and not isinstance(sent, Mapping):
            raise SharedStateError("the state must be a JSON object")
        return {key: sent[key] for key in self.keys if key in (sent or ())}

    def changes(self, sent: Any) -> dict[str, Any]:
        """Return the values that a client has changed."""
        listed = self.listed(sent)
        current = self.values() if listed else {}
        # A page sends back all that it has got, and nothing has validated what the agent itself wrote.
        if changes := dict(item for item in listed.items() if item not in current.items()):
            self.adapter.check_shared(changes)
        return changes

    def to_write(self, sent: Any) -> dict[str, Any]:
        """Return what the turn that starts from this snapshot writes for its client."""
        phase = self.transcript.phase
        if isinstance(phase, Paused):  # that turn runs again, and its replayed tools must find the same state
            return dict(phase.paused.get("client_state", {}))
        has_approvers = not isinstance(phase, Idle) and phase.asked is not None  # who decide on the state as it is
        return {} if has_approvers else self.changes(sent)

    def context_for_replacing(self, context: Mapping[str, Any], turn_id: str) -> Mapping[str, Any]:
        """Return the context of a turn that replaces this one.

        The page's state includes what the dropped turns have changed, which would defeat the rollback. So only the
        client's own values count: those that came with the replaced message, and its edits since.
        """
        if not self.keys:
            return context
        undos = self.transcript.undos_back_to(turn_id)
        replaced = undos[-1] if undos else self.transcript.undo or self.transcript.phase.context or {}
        earlier = self.listed(replaced.get("state"))
        own = {**earlier, **self.changes(context.get("state"))}
        others = {key: value for key, value in (context.get("state") or {}).items() if key not in self.keys}
        return {**context, "state": {**others, **own}}


def check_fields(model: type[BaseModel], values: Mapping[str, Any]) -> None:
    """Raise SharedStateError unless these are valid values for some of a model's fields."""
    try:
        model.model_validate(values, by_name=True)
    except ValidationError as error:
        # The other fields are missing here, so a validator of the whole model can't judge unless there are none.
        is_whole = len(values) == len(model.model_fields)
        if own := [detail for detail in error.errors() if is_whole or (detail["loc"] and detail["loc"][0] in values)]:
            raise refusal(own) from None


def refusal(errors: Iterable[ErrorDetails], *outer: str) -> SharedStateError:
    """Return the error that names the first invalid field."""
    first = next(iter(errors))
    return SharedStateError(f"{'.'.join(map(str, ('state', *outer, *first['loc'])))}: {first['msg']}")
