"""``--part K/N``: divides the tests among N runs, so that each test belongs to exactly one."""

import argparse
import re
import zlib
from collections import Counter

# One process runs a whole file, and these would take it too long. Other files stay together, and share their fixtures.
DIVIDED = (
    "tests/compatibility/test_programs.py",
    "tests/compatibility/test_rolling_",
    "tests/installation/",
    "tests/integration/tools/",
    "tests/simulation/",
)


def parse(text):
    """The part's number, and how many parts there are."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is not K/N with K from 1 to N, such as 2/8")
    return int(found[1]), int(found[2])


def lacks_file(file, number, count):
    """Whether the part has none of this file's tests, so that pytest needn't import it."""
    return not file.startswith(DIVIDED) and _number_of(file, 0, count) != number


def _number_of(file, position, count):
    return (zlib.crc32(file.encode()) + position) % count + 1


def part_of(items, number, count):
    """Yields the tests of a part. A file's name decides its part; the tests of a divided file are dealt out in turn."""
    dealt = Counter()
    for item in items:
        file = item.nodeid.partition("::")[0]
        if _number_of(file, dealt[file], count) == number:
            yield item
        if file.startswith(DIVIDED):
            dealt[file] += 1
