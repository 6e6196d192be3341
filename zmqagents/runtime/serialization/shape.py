"""Shapes: how the values at one path of a message are written as plain data, and read back.

A shape is compiled from a type annotation. ``dump`` converts a value to what JSON can represent. What this plain data
omits goes into a *type table*: the class of each value that the annotation doesn't determine. ``load`` builds
the value from both, innermost first. ``exact`` says whether the plain data alone would be enough.
``all_exact`` says that of a *column*, such as one field of all the models in a list, mostly in compiled loops.

A type table mirrors the data::

    "key"                   the class of the value here
    {"field": table, ...}   tables of what is inside (a list's elements by their index)
    ["key", {...}]          both

A value that needs no table has none, and a document's table is no deeper than its data.

Lists and dictionaries that are plain already are not copied. So encode the result of ``dump`` at once, without changing
what is inside it, and give ``load`` only freshly parsed data.

Rejected: a ``"__class__"`` member inside the data, because it would confuse readers in other languages and models that
forbid extra fields, and collide with users' dictionaries; flat paths, because each path repeats its parents.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from pydantic import ValidationError

TypeTable = str | dict[str, Any] | list[Any]
Dumped = tuple[Any, TypeTable | None]
Path = tuple[Any, ...]
"""A path in plain data: the keys of objects and the indexes of arrays that lead to it."""
Joiner = Callable[[list[Any]], Any]
"""Joins the parts of an attachment into what ``load`` takes instead of its Base64."""


# Pydantic lists all errors of a payload, and a hostile one can have millions.
_MAX_LISTED_ERRORS = 8
_MAX_TEXT_CHARS = 1000
_POSITIONS = tuple(map(str, range(1024)))


class UnfitError(ValueError):
    """A value or a piece of data doesn't fit its annotation. ``path`` locates it, and grows as the error propagates."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text
        self.path: list[str] = []
        self.is_final = False
        """Whether a conversion has failed already. Trying again at each level of nesting takes exponential time."""

    def __str__(self) -> str:
        return f"{'.'.join(self.path)}: {self.text}" if self.path else self.text


class UnknownClassError(UnfitError):
    """The class or enum member of a value under ``Any`` is unknown here, so only its plain data can be read."""


class Shape(ABC):
    """How the values at one path are written and read."""

    closed: bool = False
    """Whether plain data is always enough, for any value that matches the annotation."""

    key: str = ""
    """The key of the values here, if they all have the same."""

    verbatim: frozenset[type] = frozenset()
    """Classes whose values are exact here, and are their own plain data. A container saves the calls for them."""

    def exact(self, value: Any) -> bool:
        """Return whether the plain data of ``value`` alone leads back to an equal value of the same class."""
        return self.closed

    def all_exact(self, column: Collection[Any]) -> bool:
        """Return whether all the values are ``exact``. There must be at least one."""
        return self.verbatim.issuperset(map(type, column)) or all(map(self.exact, column))

    def key_of(self, value: Any) -> str:
        """Return the key that distinguishes ``value`` from the values of other shapes."""
        return self.key

    def claims(self, key: str) -> bool:
        """Return whether a value with this key in the type table is allowed here."""
        return key == self.key

    def convert(self, value: Any) -> Any:
        """Convert whatever ``dump`` refuses in the value to the declared type, as far as that is possible.

        Raises ValueError or TypeError if it is not.
        """
        return value

    def load_all(self, column: list[Any], key: str | None) -> list[Any]:
        """``load`` values whose whole type table is this key."""
        return [self.load(data, key) for data in column]

    def joiner_at(self, path: Path, table: TypeTable | None) -> Joiner | None:
        """Return a joiner if ``load`` reads the data at this path as bytes or an array's content; None if in doubt.

        Runs none of the application's code. Raises UnfitError only where ``load`` would.
        """
        return None

    @abstractmethod
    def accepts(self, value: Any) -> bool:
        """Return whether a value of this class is allowed here."""

    @abstractmethod
    def dump(self, value: Any, *, binary: bool) -> Dumped:
        """Return the value's plain data, and its type table or None.

        ``binary`` says that the format supports bytes and non-finite floats. Raises UnfitError, or what the underlying
        library raises, if the value can't be written.
        """

    @abstractmethod
    def load(self, data: Any, table: TypeTable | None) -> Any:
        """Build the value. Raises UnfitError, or what the class raises, if the data can't be read."""


class CompositeShape(Shape):
    """A shape whose values contain others, which it checks by columns."""

    def exact(self, value: Any) -> bool:
        return self.all_exact((value,))

    @abstractmethod
    def all_exact(self, column: Collection[Any]) -> bool:
        """Return whether all the values are ``exact``."""


def by_class(column: Collection[Any], classes: set[type]) -> Mapping[type, Collection[Any]]:
    """Split a column whose values have these classes."""
    if len(classes) == 1:
        return dict.fromkeys(classes, column)
    groups: dict[type, list[Any]] = {cls: [] for cls in classes}
    for value in column:
        groups[type(value)].append(value)
    return groups


def positions_in(items: Collection[Any]) -> Iterable[str]:
    """Return the names that tables and trees give the items, perhaps followed by further ones."""
    return _POSITIONS if len(items) <= len(_POSITIONS) else map(str, range(len(items)))


def dump_parts(
    parts: Iterable[tuple[Any, Shape, Any]], *, binary: bool, key_format: str
) -> tuple[dict[Any, Any], dict[str, Any]]:
    """Return the plain data and the type tables of (name, shape, value), by name.

    Raises UnfitError, in whose path ``key_format`` shows the name.
    """
    data: dict[Any, Any] = {}
    tables: dict[str, Any] = {}
    for name, shape, value in parts:
        if type(value) in shape.verbatim:
            data[name] = value
            continue
        try:
            data[name], table = shape.dump(value, binary=binary)
        except UnfitError as error:
            error.path.insert(0, key_format.format(name))
            raise
        if table is not None:
            tables[str(name)] = table
    return data, tables


def load_parts(shapes: Mapping[str, Shape], data: dict[str, Any], tables: dict[str, Any]) -> dict[str, Any]:
    """Load the values of those ``shapes`` that ``data`` has, by name. Raises UnfitError, naming the path."""
    values: dict[str, Any] = {}
    for name, shape in shapes.items():
        if name not in data:
            continue
        item = data[name]
        table = tables.get(name)
        if table is None and type(item) in shape.verbatim:
            values[name] = item
            continue
        try:
            values[name] = shape.load(item, table)
        except UnfitError as error:
            error.path.insert(0, name)
            raise
    return values


def joiner_in(shape: Shape | None, path: Path, tables: dict[str, Any]) -> Joiner | None:
    """Return ``joiner_at`` of the shape that the path's first step leads to, if there is one."""
    return None if shape is None else shape.joiner_at(path[1:], tables.get(str(path[0])))


def join(key: str | None, children: dict[str, Any] | None) -> TypeTable | None:
    """Build a type table from the class here and the tables of what is inside."""
    if not children:
        return key
    return children if key is None else [key, children]


def split(table: Any) -> tuple[str | None, dict[str, Any]]:
    """Split a type table into its class key and its children's tables. Raises UnfitError if it is malformed."""
    if table is None:
        return None, {}
    if isinstance(table, str):
        return table, {}
    if isinstance(table, dict):
        return None, table
    if isinstance(table, list) and len(table) == 2 and isinstance(table[0], str) and isinstance(table[1], dict):
        return table[0], table[1]
    raise UnfitError("malformed type table")


def kind_of(value: Any) -> str:
    """Return the name of a value's class for error messages."""
    cls = type(value)
    return cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"


def bounded(error: BaseException) -> BaseException:
    """Return the error in a form for logs: short, and without pydantic's input values, which may be secrets."""
    if isinstance(error, ValidationError):
        if error.error_count() > _MAX_LISTED_ERRORS:
            return UnfitError(f"{error.error_count():,} validation errors for {error.title[:_MAX_TEXT_CHARS]}")
        lines = (f"{'.'.join(map(str, line['loc'])) or 'value'}: {line['msg']}" for line in error.errors())
        error = UnfitError(f"validation error for {error.title}: {'; '.join(lines)}")
    text = str(error)
    if len(text) > _MAX_TEXT_CHARS:
        return UnfitError(f"{text[:_MAX_TEXT_CHARS]} [...]")
    return error if text else UnfitError(type(error).__name__)


def is_ndarray(cls: Any) -> bool:
    """Return whether the class is ``numpy.ndarray`` itself. Never imports numpy."""
    return cls is getattr(sys.modules.get("numpy"), "ndarray", object())


def advice_for(cls: type[Any]) -> str:
    """Return what to do about a value of a class that can't be written where it is."""
    if is_ndarray(cls):
        return "send it in a field that is declared as plain numpy.ndarray, or convert it with tolist()"
    return "convert it to bytes or plain data, or give the message a serializer with add_message_serializer(...)"


def python_scalar(value: Any) -> Any:
    """Convert a numpy scalar to ``bool``, ``int`` or ``float``, and leave other values alone. Never imports numpy."""
    generic: Any = getattr(sys.modules.get("numpy"), "generic", ())
    if isinstance(value, generic) and value.dtype.kind in "biuf":
        return value.item()
    return value
