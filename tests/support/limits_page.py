"""Reads the tables of docs/limits.md, and the counted costs in benchmarks/README.md."""

import re

import pytest

from tests.support.processes import ROOT

COSTS = (ROOT / "benchmarks/README.md").read_text(encoding="utf-8").partition("\n## Counted costs\n")[2]
TEXT = (ROOT / "docs/limits.md").read_text(encoding="utf-8") + COSTS
UNITS = {"": 1, " KiB": 1 << 10, " MiB": 1 << 20, " years": 365 * 86_400}


def column(heading):
    """The cells under this heading in all tables, by the first cell of their row without its remark in parentheses."""
    cells = {}
    for table in re.findall(r"(?:^\|.*\n)+", TEXT, re.MULTILINE):
        headings, _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
        if heading in headings:
            cells |= {row[0].partition(" (")[0]: row[headings.index(heading)] for row in rows}
    return cells


def numbers(cell):
    """In bytes or seconds, if they have one of the UNITS."""
    found = re.findall(r"(\d[\d,.]*)( KiB| MiB| years)?", cell)
    return [float(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]


def assert_costs_are_stated(heading, measured):
    """The page's figures are rounded, and needn't follow every small change of the code."""
    print(f"\n{heading}: {measured}")  # noqa: T201 - the page names this as the way to measure
    cells = column(heading)
    stated = {row: numbers(cells[row])[0] for row in measured}
    assert measured == pytest.approx(stated, rel=0.25), f"benchmarks/README.md says {stated}"
