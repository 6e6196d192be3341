"""Generated messages have the same payloads and identities as in the previous release, and so as since 0.10.0.

No capture could show this: the order of a set depends on the version of Python, and errors on that of pydantic.
"""

import json
import re
from collections import Counter

import pytest

from tests.compatibility.releases import PREVIOUS, run_python
from tests.support.effort import soak
from tests.support.processes import ROOT
from zmqagents import __version__
from zmqagents.runtime.serialization.content_types import JSON


def is_changed_for_other_languages(own, other):
    """A reader of only plain JSON no longer gets null or a string for NaN, and gets Base64 for a model's bytes."""
    if JSON not in own or JSON not in other:
        return False
    now, before = own[JSON][0], other[JSON][0]
    if "no infinity or NaN" in now:
        return bool(re.search(r"\b(inf|nan)\b", other["repr"]))
    return "invalid utf-8 sequence" in before and ("/w==" in now or "surrogates not allowed" in now)


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize("count", [800, *soak(2_500)])
def test_generated_messages_keep_their_payloads_and_identities(previous, monkeypatch, count):
    monkeypatch.setenv("PYTHONHASHSEED", "1")  # so that both write a set in the same order
    program = ("-m", "tests.compatibility.generated", str(count))
    theirs, ours = (json.loads(run_python(source, *program)) for source in (previous, ROOT))

    assert (theirs["version"], ours["version"]) == (PREVIOUS, __version__)
    for own, other in zip(ours["messages"], theirs["messages"], strict=True):
        if is_changed_for_other_languages(own, other):
            del own[JSON], other[JSON]
        assert own == other
    kinds = Counter(kind for message in ours["messages"] for kind in message["kinds"])
    assert min(kinds[kind] for kind in ("plain", "unset", "types", "sorted", "refused")) > count / 100


@pytest.mark.slow
@pytest.mark.real_start
def test_previous_release_ignores_zones_and_reads_results_with_validators(previous, monkeypatch, tmp_path):
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    program, path = ("-m", "tests.compatibility.zones"), str(tmp_path / "payloads")
    run_python(ROOT, *program, "write", path)
    theirs, ours = (run_python(source, *program, "read", path) for source in (previous, ROOT))

    assert theirs == ours
    *messages, results = theirs.splitlines()
    assert all(line.startswith("True") for line in messages)
    assert (results.count("=500)"), results.count("Europe/Berlin")) == (2, 1)


@pytest.mark.slow
@pytest.mark.real_start
def test_previous_release_reads_compact_payloads_and_hashes_the_same_bytes(previous, tmp_path):
    program, path = ("-m", "tests.compatibility.compact"), str(tmp_path / "payloads")
    run_python(ROOT, *program, "write", path)
    theirs, ours = (run_python(source, *program, "read", path) for source in (previous, ROOT))

    assert theirs == ours
    assert {line.split()[0] for line in theirs.splitlines()} == {"True"}
