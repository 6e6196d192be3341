"""Converts numpy's scalars to Python's, without importing numpy."""

from __future__ import annotations

import sys
from typing import Any


def python_scalar(value: Any) -> Any:
    """The equal ``bool``, ``int`` or ``float`` for a numpy scalar; any other value unchanged."""
    generic: Any = getattr(sys.modules.get("numpy"), "generic", ())
    return value.item() if isinstance(value, generic) and value.dtype.kind in "biuf" else value
