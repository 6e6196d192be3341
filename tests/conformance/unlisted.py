"""A message class in its own module, so that it is not discovered together with Text."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Unlisted:
    """Not in the vocabulary: a process reads it only if its own agents handle it."""

    content: str
