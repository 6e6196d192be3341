"""A paged map equals the map that it was built from, and a change touches only one page."""

from __future__ import annotations

from zmqagents.protocol.wire.record_pages import MAX_UNPAGED, Pages, changed, difference, paged

MANY = {str(number): number for number in range(1_000)}


def shared(old: Pages[int], new: Pages[int]) -> int:
    """How many pages both have."""
    return sum(before is after for before, after in zip(old.pages, new.pages, strict=True))


def test_small_map_is_not_divided() -> None:
    small = dict.fromkeys(map(str, range(MAX_UNPAGED)), 0)

    assert paged(small) is small


def test_pages_equal_the_original_map() -> None:
    pages = paged(MANY)

    assert isinstance(pages, Pages)
    assert pages == MANY
    assert pages["7"] == 7
    assert "none" not in pages


def test_change_replaces_one_page() -> None:
    pages = paged(MANY)

    more = changed(pages, "new", 1)

    assert more == {**MANY, "new": 1}
    assert pages == MANY
    assert isinstance(pages, Pages)
    assert isinstance(more, Pages)
    assert shared(pages, more) == len(pages.pages) - 1


def test_map_is_not_divided_any_more_when_it_is_small_again() -> None:
    entries = paged(dict.fromkeys(map(str, range(MAX_UNPAGED + 1)), 0))

    fewer = changed(entries, "0", None)

    assert isinstance(entries, Pages)
    assert type(fewer) is dict
    assert len(fewer) == MAX_UNPAGED


def test_difference_lists_removed_and_added_entries() -> None:
    old = paged(MANY)
    new = changed(changed(changed(old, "7", 70), "new", 1), "8", None)

    assert [sorted(entries) for entries in difference(old, new)] == [[7, 8], [1, 70]]
    assert [sorted(entries) for entries in difference(MANY, new)] == [[7, 8], [1, 70]]
