"""Immutable maps and sets that are divided into pages (SPEC.md section 6.1).

A changed copy shares all other pages with its original. So making it, and comparing the two, costs one page and not the
whole. A record's subscriptions are also encoded as pages; its types and instances have them only in memory.
"""

from __future__ import annotations

from collections.abc import Collection, ItemsView, Iterable, Iterator, Mapping, ValuesView
from collections.abc import Set as AbstractSet
from itertools import chain, compress
from operator import attrgetter, is_not
from typing import Any
from zlib import crc32

MAX_UNPAGED = 64  # entries; decoding so many takes less than a millisecond
MAX_PAGES = 256  # SPEC.md section 10; with 10,000 entries, 40 per page

_ENTRIES = attrgetter("entries")


class MapPage[V]:
    """Some entries of a map, and their encoding, which is cached on first use. The entries never change."""

    __slots__ = ("encoded", "entries")

    def __init__(self, entries: Mapping[str, V], encoded: bytes | None = None) -> None:
        self.entries = entries
        self.encoded = encoded


class Pages[V](Mapping[str, V]):
    """The union of the pages, as one map. Each key is in the page that its CRC-32 selects."""

    __slots__ = ("_length", "pages")

    def __init__(self, pages: tuple[MapPage[V], ...], length: int | None = None) -> None:
        self.pages = pages
        self._length = sum(map(len, map(_ENTRIES, pages))) if length is None else length

    def __getitem__(self, key: str) -> V:
        return self.pages[_page_index(key)].entries[key]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(map(_ENTRIES, self.pages))

    def __len__(self) -> int:
        return self._length

    def items(self) -> ItemsView[str, V]:
        """Return a view that reads page by page, instead of looking up each key."""
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """Return a view that reads page by page, instead of looking up each key."""
        return _Values(self)


class ReceivedPages[V](Pages[V]):
    """Pages as another node has encoded them: there may be fewer, and a key may be in any."""

    __slots__ = ()

    def __getitem__(self, key: str) -> V:
        for page in (self.pages[_page_index(key) % len(self.pages)], *self.pages):
            if key in page.entries:
                return page.entries[key]
        raise KeyError(key)


class _Items[V](ItemsView[str, V]):
    _mapping: Pages[V]

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return chain.from_iterable(page.entries.items() for page in self._mapping.pages)


class _Values[V](ValuesView[V]):
    _mapping: Pages[V]

    def __iter__(self) -> Iterator[V]:
        return chain.from_iterable(page.entries.values() for page in self._mapping.pages)


def paged[V](entries: Mapping[str, V]) -> Mapping[str, V]:
    """Divide a map into pages if it is large."""
    if isinstance(entries, Pages) or len(entries) <= MAX_UNPAGED:
        return entries
    pages: list[dict[str, V]] = [{} for _ in range(MAX_PAGES)]
    for key, value in entries.items():
        pages[_page_index(key)][key] = value
    return Pages(tuple(map(MapPage, pages)), len(entries))


def changed[V](entries: Mapping[str, V], key: str, value: V | None) -> Mapping[str, V]:
    """Return a copy of a map in which the key has another value, or is removed for None."""
    if value is None:
        return edited(entries, (key,), {})
    return edited(entries, (), {key: value})


def edited[V](entries: Mapping[str, V], removed: Collection[str], added: Mapping[str, V]) -> Mapping[str, V]:
    """Return the map without the ``removed`` keys, and then with the ``added`` entries. A large result has pages."""
    if not removed and not added:
        return entries
    if not isinstance(entries, Pages) or isinstance(entries, ReceivedPages):
        whole = dict(entries.items())
        for key in removed:
            whole.pop(key, None)
        whole.update(added)
        return paged(whole)
    indexes = {key: _page_index(key) for key in chain(removed, added)}
    copies = {index: dict(entries.pages[index].entries) for index in set(indexes.values())}
    for key in removed:
        copies[indexes[key]].pop(key, None)
    for key, value in added.items():
        copies[indexes[key]][key] = value
    pages = list(entries.pages)
    length = len(entries)
    for index, copy in copies.items():
        length += len(copy) - len(pages[index].entries)
        pages[index] = MapPage(copy)
    result = Pages(tuple(pages), length)
    return result if length > MAX_UNPAGED else dict(result.items())


def newer[V](old: Mapping[str, V], new: Mapping[str, V]) -> list[tuple[str, V]]:
    """Return the entries of ``new`` that ``old`` lacks, or has with another value."""
    return [
        (key, value)
        for before, after in _unshared(old, new)
        for key, value in after.items()
        if before.get(key) != value
    ]


def difference[V](old: Mapping[str, V], new: Mapping[str, V]) -> tuple[list[V], list[V]]:
    """Return the removed and the added values; a changed entry is in both."""
    return [value for _, value in newer(new, old)], [value for _, value in newer(old, new)]


def _unshared[V](old: Mapping[str, V], new: Mapping[str, V]) -> list[tuple[Mapping[str, V], Mapping[str, V]]]:
    """Return the parts in which two maps may differ, in pairs."""
    if old is new:
        return []
    if isinstance(old, Pages) and isinstance(new, Pages) and len(old.pages) == len(new.pages):
        indexes = compress(range(len(old.pages)), map(is_not, old.pages, new.pages))
        return [(old.pages[index].entries, new.pages[index].entries) for index in indexes]
    before = _as_dict(old)
    after = _as_dict(new)
    return [] if before == after else [(before, after)]


def _as_dict[V](entries: Mapping[str, V]) -> Mapping[str, V]:
    return dict(entries.items()) if isinstance(entries, Pages) else entries


def _page_index(key: str) -> int:
    return crc32(key.encode()) % MAX_PAGES


# -- sets --------------------------------------------------------------------------------------------------------------


class PagedSet(AbstractSet[str]):
    """The keys of a map, as a set. Its operators return frozensets, and ``-`` and ``^`` skip the shared pages."""

    __slots__ = ("members",)

    def __init__(self, members: Mapping[str, None]) -> None:
        self.members = members

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key in self.members

    def __iter__(self) -> Iterator[str]:
        return iter(self.members)

    def __len__(self) -> int:
        return len(self.members)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AbstractSet) and len(self) == len(other) and not self - other

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def __sub__(self, other: AbstractSet[Any]) -> frozenset[str]:
        if not isinstance(other, PagedSet):
            return frozenset(self).difference(other)
        pairs = _unshared(self.members, other.members)
        return frozenset(chain.from_iterable(ours.keys() - theirs.keys() for ours, theirs in pairs))

    def __rsub__(self, other: AbstractSet[str]) -> frozenset[str]:
        return frozenset(other).difference(self)

    @classmethod
    def _from_iterable[T](cls, keys: Iterable[T]) -> frozenset[T]:
        return frozenset(keys)


def edited_set(keys: AbstractSet[str], removed: Collection[str], added: Collection[str]) -> AbstractSet[str]:
    """Return the set without the ``removed`` keys, and then with the ``added`` ones. A large result has pages."""
    if not removed and not added:
        return keys
    members = keys.members if isinstance(keys, PagedSet) else dict.fromkeys(keys)
    members = edited(members, removed, dict.fromkeys(added))
    return PagedSet(members) if isinstance(members, Pages) else frozenset(members)
