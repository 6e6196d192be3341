"""Shapes for annotations that don't determine the class: base classes, unions, and Any."""

from __future__ import annotations

import enum
from collections.abc import Callable
from functools import cached_property
from typing import Any

from pydantic import TypeAdapter

from zmqagents.runtime.serialization.names import class_key, describe, is_structured, loaded_subclass, short_key
from zmqagents.runtime.serialization.numpy_scalars import python_scalar
from zmqagents.runtime.serialization.shape import Dumped, Shape, TypeTable, UnfitError, join, kind_of, split
from zmqagents.runtime.serialization.tagged.containers import DICT_KEY, KIND_KEYS, KINDS, ArrayShape, DictShape
from zmqagents.runtime.serialization.tagged.instances import Instance
from zmqagents.runtime.serialization.tagged.scalars import (
    NATIVE,
    STANDARD,
    FloatShape,
    NativeShape,
    adapter_for,
    reparsed,
    validated,
)

# Values that are written unchanged. CBOR has more, but we never write those.
_PLAIN = NATIVE | {float, bytes}
_FLOAT = FloatShape()


class ClassShape(Shape):
    """An instance of a declared class or of a subclass."""

    def __init__(self, cls: type[Any], instance: Callable[[type[Any]], Instance]) -> None:
        self.cls = cls
        self._instance = instance
        self._structured = is_structured(cls)

    def exact(self, value: Any) -> bool:
        if type(value) is not self.cls or not self._structured:
            return False
        return self._own.exact(value)

    @cached_property
    def _own(self) -> Instance:
        """Created on first use, as a class may contain itself."""
        return self._instance(self.cls)

    def key_of(self, value: Any) -> str:
        return class_key(type(value))

    def claims(self, key: str) -> bool:
        return loaded_subclass(self.cls, key) is not None

    def accepts(self, value: Any) -> bool:
        return issubclass(type(value), self.cls) and is_structured(type(value))

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        cls = type(value)
        if not self.accepts(value):
            raise UnfitError(f"declared {describe(self.cls)}, holds {kind_of(value)}")
        data, tables = self._instance(cls).dump(value, binary=binary)
        return data, join(None if cls is self.cls else class_key(cls), tables)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        key, tables = split(table)
        cls = self.cls if key is None else loaded_subclass(self.cls, key)
        if cls is None:
            what = (
                f"evaluate {short_key(str(key))} once in this process"
                if "[" in str(key)
                else "import the module that defines it"
            )
            raise UnfitError(f"{key!r} is not a loaded subclass of {describe(self.cls)}: {what}")
        if not is_structured(cls):
            raise UnfitError(f"{describe(cls)} is neither a dataclass nor a pydantic model")
        return self._instance(cls).load(data, tables)


class OptionalShape(Shape):
    """A shape or None, which null distinguishes."""

    def __init__(self, inner: Shape) -> None:
        self._inner = inner
        self.closed = inner.closed

    def exact(self, value: Any) -> bool:
        return value is None or self._inner.exact(value)

    def accepts(self, value: Any) -> bool:
        return value is None or self._inner.accepts(value)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        return (None, None) if value is None else self._inner.dump(value, binary=binary)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        return None if data is None else self._inner.load(data, table)

    def convert(self, value: Any) -> Any:
        return None if value is None else self._inner.convert(value)


class UnionShape(Shape):
    """One of several shapes, or None. A key is added if the plain data alone would be ambiguous.

    If there are several lists or several dictionaries among them, the key is ``<member's index>#<key>``.
    """

    def __init__(self, members: list[Shape], annotation: Any) -> None:
        """``members`` has neither None nor unions; ``annotation`` is the whole union, for data without a key."""
        self._members = members
        self._annotation = annotation
        self._floats = any(isinstance(m, FloatShape) for m in members)
        self._arrays = [m for m in members if isinstance(m, ArrayShape)]
        self._objects = [m for m in members if isinstance(m, (DictShape, ClassShape))]
        self._classes = {class_key(m.cls): m for m in members if isinstance(m, ClassShape)}
        dicts = [m for m in members if isinstance(m, DictShape)]
        self._indexed = [*self._arrays * (len(self._arrays) > 1), *dicts * (len(dicts) > 1)]
        known = (NativeShape, FloatShape, ArrayShape, DictShape, ClassShape)
        # With a date or an enum beside str, for instance, even a string needs a key.
        self._others = any(not isinstance(m, known) for m in members)
        single = not self._others and len(self._arrays) <= 1 and len(self._objects) <= 1
        self.closed = single and all(m.closed for m in members)

    def exact(self, value: Any) -> bool:
        if value is None:
            return True
        member = self._plain_member(value)
        return member is not None and member.exact(value)

    def accepts(self, value: Any) -> bool:
        return value is None or any(member.accepts(value) for member in self._members)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if value is None:
            return None, None
        value = python_scalar(value)
        plain = self._plain_member(value)
        if plain is not None:
            return plain.dump(value, binary=binary)
        failure: UnfitError | None = None
        for member in self._candidates(value):
            try:
                data, table = member.dump(value, binary=binary)
            except UnfitError as error:  # for instance a list of something else
                failure = failure or error
                continue
            key, tables = split(table)
            key = key or member.key_of(value)
            return data, join(f"{self._members.index(member)}#{key}" if member in self._indexed else key, tables)
        raise failure or UnfitError(f"holds {kind_of(value)}, which is none of the declared types")

    def load(self, data: Any, table: TypeTable | None) -> Any:
        key, tables = split(table)
        if key is not None:
            member, key = self._named(key)
            return member.load(data, join(key, tables))
        if data is None:
            return None
        likely = None if self._others else self._by_data(data)
        return validated(self._adapter, data) if likely is None else likely.load(data, table)

    def convert(self, value: Any) -> Any:
        if value is None:
            return None
        member = next(iter(self._candidates(value)), None)
        return reparsed(value, self._annotation) if member is None else member.convert(value)

    @cached_property
    def _adapter(self) -> TypeAdapter[Any]:
        return adapter_for(self._annotation)

    def _named(self, key: str) -> tuple[Shape, str]:
        """The member with this key, and the key without its index. Raises UnfitError."""
        if key in self._classes:  # saves searching the subclasses of the members before it
            return self._classes[key], key
        index, mark, rest = key.partition("#")
        for number, member in enumerate(self._members):
            if mark and member in self._indexed:
                if str(number) == index:
                    return member, rest
            elif member.claims(key):
                return member, key
        moved = [member for member in self._members if short_key(member.key) == short_key(key)]
        if len(moved) == 1:
            return moved[0], moved[0].key
        raise UnfitError(f"{key!r} is none of the types declared here, or its module isn't loaded")

    def _by_data(self, data: Any) -> Shape | None:
        if type(data) is list:
            return self._arrays[0] if len(self._arrays) == 1 else None
        if type(data) is dict:
            return self._objects[0] if len(self._objects) == 1 else None
        if type(data) is float and self._floats:
            return _FLOAT
        return next((m for m in self._members if isinstance(m, NativeShape) and m.cls is type(data)), None)

    def _plain_member(self, value: Any) -> Shape | None:
        """The member that the plain data of ``value`` would be read as; None if a key is needed."""
        if self._others:
            return None
        cls = type(value)
        if cls in NATIVE or cls is float:
            return next((m for m in self._members if m.key == class_key(cls)), None)
        if cls in KIND_KEYS:
            return self._arrays[0] if len(self._arrays) == 1 and cls is self._arrays[0].kind else None
        if len(self._objects) == 1:
            only = self._objects[0]
            same = cls is only.cls if isinstance(only, ClassShape) else cls is dict
            return only if same else None
        return None

    def _candidates(self, value: Any) -> list[Shape]:
        """The members that may contain the value; those of its exact class first."""
        key = class_key(type(value))
        fitting = [m for m in self._members if m.accepts(value)]
        return sorted(fitting, key=lambda m: (m.cls is not type(value)) if isinstance(m, ClassShape) else m.key != key)


class AnyShape(Shape):
    """Any value that JSON has, and with a key, standard types and the classes that messages here refer to.

    ``known`` finds such a class by its key. A peer can't name any other.
    """

    def __init__(
        self,
        instance: Callable[[type[Any]], Instance],
        leaf: Callable[[type[Any]], Shape],
        known: Callable[[str], type],
    ) -> None:
        self._instance = instance
        self._leaf = leaf
        self._known = known
        self._items = ArrayShape(list, self)
        self._pairs = DictShape(self, self)

    def exact(self, value: Any) -> bool:
        cls = type(value)
        if cls in NATIVE:
            return True
        if cls is float:
            return _FLOAT.exact(value)
        if cls is list:
            return all(map(self.exact, value))
        return cls is dict and self._pairs.exact(value)

    def accepts(self, value: Any) -> bool:
        return True

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        cls = type(value)
        if cls in NATIVE:
            return value, None
        if cls is float:
            return _FLOAT.dump(value, binary=binary)
        if cls in KIND_KEYS:
            return self._items.dump(value, binary=binary)
        if isinstance(value, dict):
            return self._pairs.dump(value, binary=binary)
        if isinstance(value, (bytes, bytearray)):
            return self._leaf(bytes).dump(value, binary=binary)
        return self._dump_object(value, binary=binary)

    def _dump_object(self, value: Any, *, binary: bool) -> Dumped:
        cls = type(value)
        if is_structured(cls):
            data, tables = self._instance(cls).dump(value, binary=binary)
            return data, join(class_key(cls), tables)
        if not isinstance(value, enum.Enum):
            for base in (str, bool, int, float):
                if isinstance(python_scalar(value), base):  # a subclass is written as the equal base value
                    return self.dump(base(value), binary=binary)
            cls = next((base for base in STANDARD if isinstance(value, base)), cls)
        leaf = self._leaf(cls)
        if isinstance(leaf, ClassShape):
            raise UnfitError(f"holds {kind_of(value)}, which is neither plain data nor a dataclass or pydantic model")
        return leaf.dump(value, binary=binary)[0], class_key(cls)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        key, tables = split(table)
        if key is None:
            return self._load_plain(data, table)
        if key in KINDS:
            return self._items.load(data, table)
        if key == DICT_KEY:
            return self._pairs.load(data, table)
        cls = self._known(key)
        if is_structured(cls):
            return self._instance(cls).load(data, tables)
        return self._leaf(cls).load(data, class_key(cls))  # not `key`: the class may have moved

    def _load_plain(self, data: Any, table: TypeTable | None) -> Any:
        if type(data) is dict:
            return self._pairs.load(data, table)
        if type(data) is list:
            return self._items.load(data, table)
        if type(data) not in _PLAIN:
            raise UnfitError(f"{kind_of(data)} is not plain data")
        return data


class OpenUnionShape(AnyShape):
    """Any beside other types in a pydantic model, which would read the plain data as one of those if it can.

    So the 0 of a field ``Decimal | Any`` would arrive as a Decimal.
    """

    def exact(self, value: Any) -> bool:
        return value is None
