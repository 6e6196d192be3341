"""Reads the responses of releases up to 0.13.0, which don't say whether their output is the graph's state."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any


def may_be_state(response: Mapping[str, Any], state_keys: Collection[str]) -> bool:
    """Return whether a response's output is a plain dictionary with a key of the state. In doubt, it is hidden."""
    return response.get("output_type", "dict") == "dict" and any(key in state_keys for key in response["output"])
