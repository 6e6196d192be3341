"""Which tests a sample has, and how tests are divided into parts."""

import argparse
import itertools
from types import SimpleNamespace

import pytest

from tests.support import parts, sampling
from tests.support.cache import ROOT


class Case:
    def __init__(self, test, **values):
        self.nodeid = f"tests/{test}[{'-'.join(map(str, values.values()))}]"
        self.callspec = SimpleNamespace(params=values)


def grid(test, **axes):
    return [Case(test, **dict(zip(axes, values, strict=True))) for values in itertools.product(*axes.values())]


def values_of(name, cases):
    return sorted(case.callspec.params[name] for case in cases)


@pytest.fixture
def sample_of(monkeypatch):
    monkeypatch.setattr(sampling, "GRIDS", {"big/": "store protocol", "big/a.py::test_whole": ""})
    return sampling.sample_of_grids


def test_sample_has_every_value_in_each_file(sample_of):
    files = [grid(f"big/{name}.py::test", store="abcde", protocol="wxyz") for name in "ab"]
    chosen = sample_of(files[0] + files[1])
    for cases in map(chosen.intersection, files):
        assert len(cases) <= 8
        assert {*values_of("store", cases), *values_of("protocol", cases)} == set("abcdewxyz")


def test_sample_has_each_row_of_a_table_once(sample_of):
    rows = [[number] for number in range(20)]
    assert values_of("row", sample_of(grid("big/a.py::test", store="ab", row=rows))) == rows


def test_other_tests_stay_whole(sample_of):
    cases = grid("big/a.py::test_table", value=[1, True, 1.0])
    for test in ("small/a.py::test", "big/a.py::test_whole"):
        cases += grid(test, store="abc", protocol="xyz")
    assert sample_of(cases) == set(cases)


def test_new_test_runs_and_changes_no_other_choice(sample_of):
    old = [case for number in range(20) for case in grid(f"big/a.py::test_{number}", store="abc")]
    new = grid("big/a.py::test_new", store="abc")
    [added] = sample_of(new + old[::-1]) ^ sample_of(old)
    assert added in new


@pytest.mark.parametrize(("is_on", "points", "runs"), [(True, 2, 3), (False, 9, 200)])
def test_only_a_sample_omits_kill_points(monkeypatch, is_on, points, runs):
    monkeypatch.setattr(sampling, "is_on", is_on)
    assert (len(set(sampling.sample(range(9), 2, "refund"))), sampling.kill_points(3)) == (points, runs)


@pytest.mark.parametrize(("is_on", "call"), [(True, "(app.setup, pay, max_runs=4)"), (False, "(app.setup, pay)")])
def test_only_a_sample_limits_the_crash_test_of_an_example(monkeypatch, is_on, call):
    monkeypatch.setattr(sampling, "is_on", is_on)
    assert sampling.with_kill_points("run(crash_test(app.setup, pay))").splitlines()[0] == f"run(crash_test{call})"


@pytest.mark.parametrize("prefix", sampling.GRIDS)
def test_grid_names_tests_that_exist(prefix):
    path, _, test = prefix.partition("::")
    assert (ROOT / "tests" / path).exists()
    assert not test or test in (ROOT / "tests" / path).read_text()


def test_each_test_is_in_one_part_and_only_long_files_are_divided():
    long, short = grid("simulation/a.py::test", seed=range(6)), grid("unit/a.py::test", seed=range(6, 16))
    thirds = [list(parts.part_of(long + short, *parts.parse(f"{number}/3"))) for number in (1, 2, 3)]
    assert values_of("seed", itertools.chain(*thirds)) == list(range(16))
    assert sorted(map(len, thirds)) == [2, 2, 12]


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("file", ["simulation/a.py", "unit/a.py"])
def test_part_imports_only_the_files_that_it_has_tests_of(file, number):
    chosen = list(parts.part_of(grid(f"{file}::test", seed=range(6)), number, 3))
    assert parts.lacks_file(f"tests/{file}", number, 3) == (not chosen)


@pytest.mark.parametrize("text", ["0/3", "4/3", "3", "a/b"])
def test_invalid_part_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is not K/N"):
        parts.parse(text)
