"""Describes one value in terms of a similar one, so that a conversation needn't store both.

A difference is None if the values are equal, and otherwise a dictionary with one of these forms:

- ``{"value": ...}``: the value itself.
- ``{"keys": {key: difference}, "absent": [key]}``: a dictionary.
- ``{"items": [piece]}``: a list. A piece is a range ``[start, stop]`` of the base, or ``{"like": index, "by":
  difference}`` for one item.
- ``{"text": [piece]}``: a long string. A piece is a range of the base, or a string.

It is made for what a turn does to a state: appending, trimming and editing. Other changes cost at most about the size
of the value, and linear time.
"""

from __future__ import annotations

from typing import Any

BLOCK_CHARS = 256  # of a string; shorter ones are stored whole
MAX_MISSES = 8  # searches in one list or string that find nothing, after which only the expected position is compared


def difference(base: Any, value: Any) -> Any:
    """Return what ``restore`` needs to rebuild ``value`` from ``base``.

    It shares objects with ``value``, so neither may change afterwards.
    """
    if base is value:
        return None
    if type(base) is dict and type(value) is dict:
        return _dict_difference(base, value)
    if type(base) is type(value) and base == value:  # True equals 1
        return None
    if isinstance(base, list) and isinstance(value, list) and base:
        return {"items": _list_pieces(base, value)}
    if type(base) is str and type(value) is str and len(value) > 2 * BLOCK_CHARS:
        return {"text": _text_pieces(base, value)}
    return {"value": value}


def restore(base: Any, change: Any) -> Any:
    """Apply a ``difference`` to its base. Raises LookupError or TypeError if ``base`` has another shape now."""
    if change is None:
        return base
    if "value" in change:
        return change["value"]
    if "text" in change:
        return "".join(piece if isinstance(piece, str) else base[piece[0] : piece[1]] for piece in change["text"])
    if "items" in change:
        items = []
        for piece in change["items"]:
            if isinstance(piece, dict):
                items.append(restore(base[piece["like"]], piece["by"]))
            else:
                items += base[piece[0] : piece[1]]
        return items
    result = {key: base[key] for key in base if key not in change["absent"]}
    for key, inner in change["keys"].items():  # the base may lack a key whose value is given
        result[key] = inner["value"] if "value" in inner else restore(base[key], inner)
    return result


def _dict_difference(base: dict[Any, Any], value: dict[Any, Any]) -> Any:
    keys = {}
    for key, item in value.items():
        inner = difference(base[key], item) if key in base else {"value": item}
        if inner is not None:
            keys[key] = inner
    absent = [key for key in base if key not in value]
    return {"keys": keys, "absent": absent} if keys or absent else None


def _list_pieces(base: list[Any], value: list[Any]) -> list[Any]:
    if base[: len(value)] == value:  # the usual case: the base has grown
        return [[0, len(value)]]
    pieces: list[Any] = []
    expected = 0
    misses = 0
    for index, item in enumerate(value):
        if expected >= len(base) or base[expected] != item:
            if misses >= MAX_MISSES or item not in base:
                # It was edited, or trimmed from the base. Either way, the next item is where this one was expected,
                # or right after that.
                misses += 1
                like = min(index, len(base) - 1)
                pieces.append({"like": like, "by": difference(base[like], item)})
                expected = _resynchronized(base, value, index + 1, expected)
                continue
            expected = base.index(item)
        _add_range(pieces, expected, expected + 1)
        expected += 1
    return pieces


def _resynchronized(base: list[Any], value: list[Any], index: int, expected: int) -> int:
    """Return where to expect ``value[index]``: at its own index, if the base has it there."""
    is_in_place = index < min(len(base), len(value)) and base[index] == value[index]
    return index if is_in_place else expected


def _text_pieces(base: str, value: str) -> list[Any]:
    pieces: list[Any] = []
    shift = 0
    misses = 0
    start = 0
    while start < len(value):
        block = value[start : start + BLOCK_CHARS]
        found = start + shift
        if not base.startswith(block, found):
            # After the first misses it searches ever more rarely, so that unrelated strings take about linear time.
            may_search = misses < MAX_MISSES or misses.bit_count() == 1
            found = base.find(block) if may_search else -1
            misses += 1
        if found < 0:
            pieces.append(block)
            start += len(block)
            continue
        shift = found - start
        while block and base.startswith(block, start + shift):  # a match mostly goes on, so take ever longer blocks
            start += len(block)
            block = value[start : start + 2 * len(block)]
        _add_range(pieces, found, start + shift)
    return pieces


def _add_range(pieces: list[Any], start: int, stop: int) -> None:
    if pieces and isinstance(pieces[-1], list) and pieces[-1][1] == start:
        pieces[-1][1] = stop
    else:
        pieces.append([start, stop])
