"""A map divided into pages, so that a change re-encodes only one page and not the whole map (SPEC.md section 6.1).

*Rejected:* gossiping single changes, which would require an ordered log.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from zlib import crc32

MAX_UNPAGED = 64  # entries; decoding so many takes less than a millisecond
MAX_PAGES = 256  # SPEC.md section 10; with 10,000 entries, 40 per page


class MapPage[V]:
    """Some entries of a map, and their encoding, which is cached on first use. The entries never change."""

    __slots__ = ("encoded", "entries")

    def __init__(self, entries: Mapping[str, V], encoded: bytes | None = None) -> None:
        self.entries = entries
        self.encoded = encoded


class Pages[V](Mapping[str, V]):
    """The union of the pages, as one map."""

    __slots__ = ("pages",)

    def __init__(self, pages: tuple[MapPage[V], ...]) -> None:
        self.pages = pages

    def __getitem__(self, key: str) -> V:
        for page in (self.pages[_page_index(key) % len(self.pages)], *self.pages):
            if key in page.entries:
                return page.entries[key]
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return (key for page in self.pages for key in page.entries)

    def __len__(self) -> int:
        return sum(len(page.entries) for page in self.pages)


def paged[V](entries: Mapping[str, V]) -> Mapping[str, V]:
    """Divide a map into pages if it is large."""
    if isinstance(entries, Pages) or len(entries) <= MAX_UNPAGED:
        return entries
    pages: list[dict[str, V]] = [{} for _ in range(MAX_PAGES)]
    for key, value in entries.items():
        pages[_page_index(key)][key] = value
    return Pages(tuple(map(MapPage, pages)))


def values_of[V](entries: Mapping[str, V]) -> Iterable[V]:
    """Return a map's values. ``Pages.values`` would look up each by its key."""
    if isinstance(entries, Pages):
        return (value for page in entries.pages for value in page.entries.values())
    return entries.values()


def changed[V](entries: Mapping[str, V], key: str, value: V | None) -> Mapping[str, V]:
    """Return a copy of a result of ``paged`` in which the key has another value, or is removed for None."""
    if not isinstance(entries, Pages):
        return paged(_with(entries, key, value))
    pages = list(entries.pages)
    pages[_page_index(key)] = MapPage(_with(pages[_page_index(key)].entries, key, value))
    result = Pages(tuple(pages))
    if value is None and len(result) <= MAX_UNPAGED:
        return dict(result)
    return result


def difference[V](old: Mapping[str, V], new: Mapping[str, V]) -> tuple[list[V], list[V]]:
    """Return the removed and the added entries; a changed one is in both. Pages that both maps share are skipped."""
    if isinstance(old, Pages) and isinstance(new, Pages) and len(old.pages) == len(new.pages):
        pairs = [(a.entries, b.entries) for a, b in zip(old.pages, new.pages, strict=True) if a is not b]
    else:
        pairs = [(old, new)]
    gone = [entry for before, after in pairs for key, entry in before.items() if after.get(key) != entry]
    added = [entry for before, after in pairs for key, entry in after.items() if before.get(key) != entry]
    return gone, added


def _page_index(key: str) -> int:
    """Return the page for new entries. Another author may choose differently: readers accept an entry in any page."""
    return crc32(key.encode()) % MAX_PAGES


def _with[V](entries: Mapping[str, V], key: str, value: V | None) -> dict[str, V]:
    result = dict(entries)
    if value is None:
        result.pop(key, None)
    else:
        result[key] = value
    return result
