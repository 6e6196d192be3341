"""Carries the unset fields of models, so that ``exclude_unset`` works at the receiver.

Their values are still sent: a default may come from a factory, and a peer in another language has no defaults. The
*unset tree* mirrors the message: ``{"": [names of unset fields], field or position: tree}``. Stored hashes cover it,
including its order.

Every model of a message is visited, so what its class determines is decided in advance. A search by columns, as in
``Shape.all_exact``, was rejected: it saves a long chat nothing, and costs a small message several times as much.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from decimal import Decimal
from functools import lru_cache
from typing import Any

from pydantic import BaseModel

from zmqagents.runtime.serialization.annotations import children, mentions, sent_fields
from zmqagents.runtime.serialization.plain_data import SCALARS, has_only_scalars
from zmqagents.runtime.serialization.pydantic_models import has_serializer
from zmqagents.runtime.serialization.shape import positions_in
from zmqagents.runtime.serialization.validators import has_validators
from zmqagents.runtime.serialization.zones import ZONES, with_zones

type Tree = dict[str, Any]
"""Equal trees may be one object, so none is changed once it has been returned."""

type _Finder = Callable[[Any], Tree]

_HERE = ""
# Sets are among them because their order differs at the receiver.
_LEAVES = SCALARS | {Decimal, set, frozenset}
_MAX_CLASSES = 4096  # a program may create classes without end
_MAX_TREES = 256  # for each class

# -- writing -------------------------------------------------------------------------------------------------------


def unset_tree(value: Any, *, is_as_declared: bool = False) -> Tree:
    """Return the unset tree; empty if every field was set. The caller may add to its root.

    ``is_as_declared`` says that the value has models only where its annotations name them, which saves most searches.
    """
    search = _DECLARED_SEARCH if is_as_declared else _FULL_SEARCH
    try:
        return {**search.finder_of(type(value))(value)}
    except RecursionError:  # a cycle, which a custom serializer may break
        return {}


class _Search:
    """Builds unset trees, with one function for each class. It enters the fields of models that ``is_searched``."""

    def __init__(self, is_searched: Callable[[Any, str], bool]) -> None:
        self._is_searched = is_searched
        self._finders: dict[type, _Finder] = {}

    def finder_of(self, cls: type) -> _Finder:
        """Return the function that builds the tree of this class's instances."""
        finder = self._finders.get(cls)
        if finder is None:
            if issubclass(cls, BaseModel):
                finder = self._model_finder(cls)
            else:
                finder = self._in_list if cls is list else self._in_members
            if len(self._finders) >= _MAX_CLASSES:
                self._finders.clear()
            self._finders[cls] = finder
        return finder

    def _in_list(self, items: list[Any]) -> Tree:
        tree: Tree = {}
        if not items or ((type(items[0]) in _LEAVES or type(items[0]) is dict) and has_only_scalars(items)):
            return tree
        finders = self._finders
        for position, item in zip(positions_in(items), items):  # noqa: B905 - the keyword would double its cost
            try:
                finder = finders[type(item)]
            except KeyError:
                finder = self.finder_of(type(item))
            subtree = finder(item)
            if subtree:
                tree[position] = subtree
        return tree

    def _in_members(self, value: Any) -> Tree:
        tree: Tree = {}
        if type(value) in _LEAVES or has_only_scalars(value):
            return tree
        for key, member in _members(value):
            # An extra field whose name is empty is skipped: its tree would replace the list of unset names.
            if type(member) not in _LEAVES and key != _HERE:
                subtree = self.finder_of(type(member))(member)
                if subtree:
                    tree[str(key)] = subtree
        return tree

    def _model_finder(self, cls: Any) -> _Finder:
        names = sent_fields(cls)
        finders = self._finders
        known: dict[frozenset[str], Tree] = {}
        has_only_fields = _has_only_fields(cls)
        searched = [name for name in names if self._is_searched(cls, name)]

        def new_tree(given: frozenset[str]) -> Tree:
            unset = [name for name in names if name not in given]
            tree = {_HERE: unset} if unset else {}
            if len(known) < _MAX_TREES:
                known[given] = tree
            return tree

        def in_model(model: Any) -> Tree:
            given = frozenset(model.__pydantic_fields_set__)
            try:
                tree = known[given]
            except KeyError:
                tree = new_tree(given)
            if not has_only_fields:
                return tree | self._in_members(model)
            for name in searched:
                member = model.__dict__.get(name)  # as an attribute, the expired field of a row would be loaded
                if type(member) not in _LEAVES:
                    finder = finders.get(type(member)) or self.finder_of(type(member))
                    subtree = finder(member)
                    if subtree:
                        tree = {**tree, name: subtree}
            return tree

        return in_model


def _declares_model(cls: Any, name: str) -> bool:
    """Return whether a model's field may hold a model. A class with code of its own may ignore the annotation."""
    if has_validators(cls) or has_serializer(cls, name) or cls.__pydantic_decorators__.model_serializers:
        return True
    annotation = cls.model_fields[name].rebuild_annotation()
    return mentions(annotation, lambda one: hasattr(one, "__get_pydantic_core_schema__"))  # a model, or a custom type


_FULL_SEARCH = _Search(lambda _cls, _name: True)
_DECLARED_SEARCH = _Search(_declares_model)

# -- reading -------------------------------------------------------------------------------------------------------


def restored(message: Any, tree: Any) -> Any:
    """Return a decoded message with what its unset tree holds: the unset fields, and the time zones."""
    if not tree:
        return message
    zones = tree.pop(ZONES, None)
    _restore(message, tree)
    return message if zones is None else with_zones(message, zones)


def _restore(value: Any, tree: Any) -> None:
    """Mark the fields as unset again. Members that the receiver's classes don't have are skipped."""
    if type(value) is list:
        for position, item in zip(positions_in(value), value):  # noqa: B905 - as above
            if position in tree:
                _restore(item, tree[position])
        return
    if BaseModel in type(value).__mro__:  # several times faster than `isinstance`
        if _HERE in tree:
            value.__pydantic_fields_set__.difference_update(tree[_HERE])
            if len(tree) == 1:
                return
        if _has_only_fields(value.__class__):
            fields = value.__dict__
            for name, subtree in tree.items():
                if name in fields:
                    _restore(fields[name], subtree)
            return
    for key, member in _members(value):
        if key != _HERE and str(key) in tree:
            _restore(member, tree[str(key)])


# -- the steps of a tree -------------------------------------------------------------------------------------------


def _members(value: Any) -> Iterable[tuple[Any, Any]]:
    return enumerate(value.values()) if isinstance(value, dict) else children(value)


@lru_cache(maxsize=_MAX_CLASSES)
def _has_only_fields(cls: Any) -> bool:
    """Return whether the members of a model are its declared fields."""
    return cls.model_config.get("extra") != "allow" and not issubclass(cls, Collection)
