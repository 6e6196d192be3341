"""The newest tested versions, and the advice when another version lacks a name."""

import re
from importlib import metadata

import pytest

from tests.support.cache import ROOT
from zmqagents._extras import importing_extra
from zmqagents.conversations.private_names import NEWEST_TESTED, require_names


def test_newest_tested_versions_are_those_that_the_tests_pin():
    pins = re.findall(r"^([\w-]+)==([\w.]+)", (ROOT / "tools/constraints.txt").read_text(), re.MULTILINE)
    assert {name: version for name, version in pins if name in NEWEST_TESTED} == NEWEST_TESTED


@pytest.mark.parametrize(
    ("langgraph", "prebuilt", "advice"),
    [
        ("1.9.0", "1.0.0", "upgrade to the newest tested version: pip install"),
        ("1.10.0", "1.0.0", "this is the newest tested version, so reinstall it: pip install --force-reinstall"),
        ("1.11.0rc1", "1.0.0", "upgrade zmqagents, or downgrade to the newest tested version: pip install"),
        ("1.10.0", "1.0.1", "upgrade zmqagents, or downgrade to the newest tested version: pip install"),
    ],
)
def test_missing_name_gets_the_advice_for_the_installed_version(langgraph, prebuilt, advice, monkeypatch):
    monkeypatch.setitem(NEWEST_TESTED, "langgraph", "1.10.0")
    monkeypatch.setitem(NEWEST_TESTED, "langgraph-prebuilt", "1.0.0")
    monkeypatch.setattr(metadata, "version", {"langgraph": langgraph, "langgraph-prebuilt": prebuilt}.get)
    with pytest.raises(ImportError) as refusal, importing_extra("langgraph"):
        require_names("langgraph", {re: "gone"})
    assert str(refusal.value).endswith(f"has no re.gone; {advice} langgraph==1.10.0 langgraph-prebuilt==1.0.0")


def test_missing_name_is_reported_for_a_package_without_metadata():
    with pytest.raises(ImportError, match=r"vendored, which has no re\.gone; upgrade zmqagents and vendored"):
        require_names("vendored", {re: "gone"})
