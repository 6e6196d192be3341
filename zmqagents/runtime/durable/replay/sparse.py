"""Hashes a value without the fields that hold their defaults, so that a class can gain such fields.

A journal stores this *sparse* digest beside the full one, and a replay matches if either is equal. Each covers a deploy
that the other doesn't. After a new field, only the sparse digest is the same. After a changed default, only the full
one is the same for a value that was stored with the old default. The previous release also reads the full one.

A value that takes a changed default keeps its sparse digest. That is an edit of the code, like one of a default in the
step's function, and so stops nothing.

This digest also ignores what else a replay may change: the order of a set of sets, the class of numpy's numbers, and
the class of a time zone beside keys that aren't texts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from decimal import Decimal
from itertools import chain
from typing import Any

import msgspec

from zmqagents.runtime.durable.replay.digester import PLAIN, Digester, digest_of_encoded, standard_scalar
from zmqagents.runtime.durable.replay.layouts import BareInstance, Default, Kind, Layout, layouts, stand_in
from zmqagents.runtime.serialization.upgrades.forms import current_form

_NUMBERS = frozenset([int, float])
_TEXTS = frozenset([str])
_EMPTY: list[Any] = [[], (), {}, set()]
_encode = msgspec.msgpack.encode


def sparse_digest(
    value: Any, digester: Digester, *, names_classes: bool = True, encode_opaque: Callable[[Any], Any] | None = None
) -> bytes:
    """Return the sparse digest of the value that ``digester`` has just hashed, or ``b""`` if the full one suffices.

    Args:
        value: The value.
        digester: Its digester.
        names_classes: Whether the names of classes count. Two classes may differ only in their defaults. Without the
            names, a class that gains its first default keeps its full digest.
        encode_opaque: Returns what to hash for an opaque object. By default, nothing is hashed.
    """
    try:
        is_stable = digester.encoded and encode_opaque is None and not digester.has_library_scalar
        if is_stable and not _needs_sparse_form([value, digester.expanded]):
            return b""
        return SparseForm(digester, names_classes=names_classes, encode_opaque=encode_opaque).digest(value)
    except Exception:  # noqa: BLE001 - a cycle, a huge integer, a field that isn't set, or an application's ``==``
        return b""


def _needs_sparse_form(level: list[Any]) -> bool:
    """Return whether the values hold a class with defaults, or a set of sets, which has no order."""
    # One level of nesting at a time, so that C code iterates over long lists.
    while level:
        inner: list[Any] = []
        for cls in set(map(type, level)) - PLAIN:
            layout = layouts[cls]
            if layout is None:
                continue
            if layout.optional:
                return True
            members = [*chain(*map(layout.members, [value for value in level if type(value) is cls]))]
            if layout.kind is Kind.SET and frozenset in map(type, members):
                return True
            inner += members
        level = inner
    return False


class SparseForm:
    """Rewrites values without their default-valued fields, and hashes them."""

    __slots__ = ("_digester", "_encode_opaque", "_names_classes", "_omitted")

    def __init__(
        self,
        digester: Digester,
        *,
        names_classes: bool = True,
        encode_opaque: Callable[[Any], Any] | None = None,
        omitted: Collection[tuple[type, str]] = (),
    ) -> None:
        """``omitted`` has further fields to leave out, each with its class. See ``sparse_digest`` for the rest."""
        self._omitted = omitted
        self._digester = digester
        self._names_classes = names_classes
        self._encode_opaque = encode_opaque

    def digest(self, value: Any) -> bytes:
        """Hash the sparse form of a value. Raises whatever its objects raise."""
        data = _encode(self._form_of(value), enc_hook=self._form_of_object, order="deterministic")
        return digest_of_encoded(current_form(data, msgspec.msgpack))

    def is_default(self, value: Any, default: Any) -> bool:
        """Return whether a field's value is encoded as its default is. A replay may have ``[]`` for ``()``."""
        if default is None or type(default) is Default:
            return value is default
        if type(default) is BareInstance:
            layout = layouts[default.cls]
            if layout is None or type(value) is not default.cls:
                return False
            return all(map(self.is_default, layout.members(value), (*layout.defaults, _bare_extra(layout, value))))
        if type(value) in PLAIN and type(default) in PLAIN:
            return bool(value == default) and (type(value) is type(default) or {type(value), type(default)} == _NUMBERS)
        if type(value) is Decimal and type(default) in _NUMBERS:  # ``price: Decimal = 0`` holds 0 until it is replayed
            return value == Decimal(str(default))
        if layouts[type(default)] is not None and layouts[type(value)] is not None and default in _EMPTY:
            return value in _EMPTY
        return value is default or self.digest(value) == self.digest(default)

    def _form_of(self, value: Any) -> Any:  # noqa: C901 - a further call would cost each instance
        layout = layouts[type(value)]
        if layout is None:
            return value
        if layout.kind is Kind.SEQUENCE:
            return [item if type(item) in PLAIN else self._form_of(item) for item in value]
        if layout.kind is Kind.SET:
            return self._form_of_set(value)
        if layout.kind is Kind.DICT:
            if not value:
                return {}
            if set(map(type, value)) <= _TEXTS:
                return {key: item if type(item) in PLAIN else self._form_of(item) for key, item in value.items()}
            return self._unordered(value.items())
        members = [*layout.members(value)]
        kept = {}
        for name, member, default in zip(layout.fields, members, layout.defaults, strict=False):
            cls = type(member)
            # The common cases are decided without a call, since a list may have many instances.
            if cls is type(default) and (cls in PLAIN or (cls in (list, dict) and not default)):
                is_default = member is default or member == default  # the former for NaN
            else:
                is_default = default is not Default.REQUIRED and self.is_default(member, default)
            if not is_default:
                kept[name] = member if cls in PLAIN else self._form_of(member)
        if self._omitted:
            kept = {name: member for name, member in kept.items() if (type(value), name) not in self._omitted}
        extra = members[-1] if layout.kind is Kind.MODEL else None
        if extra:
            extra = self._form_of(extra)
        if self._names_classes:
            return layout.name, kept, extra
        if layout.kind is Kind.BY_NAME:
            return stand_in(value, kept, None)
        # Positions alone would confuse Move(left=1) with Move(right=1).
        chosen = {name: kept.pop(name) for name in layout.optional if name in kept}
        required = stand_in(value, kept, extra)
        return (required, chosen) if chosen else required

    def _form_of_set(self, items: Any) -> Any:
        classes = set(map(type, items))
        return items if classes <= _TEXTS or classes <= _NUMBERS else self._unordered(items)

    def _unordered(self, items: Iterable[Any]) -> list[bytes]:
        return sorted(map(self.digest, items))

    def _form_of_object(self, value: Any) -> Any:
        if (scalar := standard_scalar(value)) is not value:
            return scalar
        expanded = self._digester.expanded
        members = expanded[id(value)][1] if id(value) in expanded else self._digester.fresh().members_of(value)
        if members is None and self._encode_opaque is not None:
            return self._encode_opaque(value)
        return self._form_of(members)


def _bare_extra(layout: Layout, instance: Any) -> Any:
    """Return what follows the fields among the ``members`` of an instance that has been given no values."""
    if layout.kind is not Kind.MODEL:
        return type(instance)
    return None if instance.model_extra is None else {}
