"""The results that ``jobs check`` gives to a new step, whose function it must not run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class StandInResult:
    """An unknown value. Every condition that is computed from it, such as ``risk.score > 80``, has the same result."""

    _is_true: bool

    def _derive(self, *_arguments: object, **_options: object) -> Any:
        return self

    __call__ = __getitem__ = __contains__ = __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = _derive
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __floordiv__ = __round__ = _derive
    __hash__ = object.__hash__

    def __getattr__(self, name: str) -> StandInResult:
        if name.startswith("_"):  # libraries recognize their own objects by such names
            raise AttributeError(name)
        return self

    def __bool__(self) -> bool:
        return self._is_true

    def __iter__(self) -> Iterator[object]:
        return iter(())

    def __format__(self, _specification: str) -> str:
        return "<the result of a new step>"


STAND_INS = (None, StandInResult(_is_true=False), StandInResult(_is_true=True))
"""The results to try for a new step. Each gets a replay of its own, until a replay reaches every stored step."""
