"""The state that an agent shares with its client. The adapter's state holds it, so it is rolled back with a turn."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.messages import to_json
from zmqagents.errors import SharedStateError


def shared_in(adapter: Adapter[Any], state: Any, keys: Collection[str]) -> dict[str, Any]:
    """Return the values of these keys in an adapter's state, as JSON data."""
    return {key: to_json(value) for key, value in adapter.shared_values(state, keys).items() if key in keys}


def changes_by_client(adapter: Adapter[Any], state: Any, keys: Collection[str], sent: Any) -> dict[str, Any]:
    """Return the values that a client has changed among these keys. Raises SharedStateError."""
    if not keys or not sent:
        return {}
    if not isinstance(sent, Mapping):
        raise SharedStateError("the state must be a JSON object")
    current = shared_in(adapter, state, keys)
    # A page sends back all that it has got, and nothing has validated what the agent itself wrote.
    changes = {key: sent[key] for key in keys if key in sent and (key, sent[key]) not in current.items()}
    adapter.check_shared(changes)
    return changes


def check_fields(model: type[BaseModel], values: Mapping[str, Any]) -> None:
    """Raise SharedStateError unless these are valid values for some of a model's fields."""
    try:
        model.model_validate(values, by_alias=False, by_name=True)
    except ValidationError as error:
        # The other fields are missing here, so a validator of the whole model can't judge unless there are none.
        is_whole = values.keys() == model.model_fields.keys()
        if own := [one for one in error.errors() if is_whole or (one["loc"] and one["loc"][0] in values)]:
            raise refusal(own) from None


def refusal(errors: Iterable[ErrorDetails], *outer: str) -> SharedStateError:
    """Return the error that names the first invalid field."""
    first = next(iter(errors))
    return SharedStateError(f"{'.'.join(map(str, ('state', *outer, *first['loc'])))}: {first['msg']}")
