"""tools/docs on a small manual. tools/test --full builds the real one."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tools.docs_program.api import api_pages
from tools.docs_program.sources import SourceTree
from zmqagents.conversations.context import HOST_MEMBERS

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]


def write_manual(root, **pages):
    (root / "docs").mkdir()
    for name, text in {"index": "## Guides\n\n- [Calls](calls.md): calls", **pages}.items():
        (root / "docs" / f"{name}.md").write_text(f"# {name}\n\n{text}\n")


def test_linked_source_file_becomes_a_page(tmp_path):
    write_manual(tmp_path, calls="[worker](../worker.py), but not `handlers[0](message)`")
    (tmp_path / "worker.py").write_text("print(1)")
    SourceTree(tmp_path).write(tmp_path / "out")
    assert "[worker](/worker.py.md), but not `handlers[0](message)`" in (tmp_path / "out/calls.md").read_text()
    assert "python\nprint(1)\n" in (tmp_path / "out/worker.py.md").read_text()


def test_build_fails_on_broken_links_and_an_unlisted_page(tmp_path):
    write_manual(tmp_path, calls="[file](no-such-file.md), [heading](index.md#no-such-heading)", unlisted="Text")
    program = f"from tools.docs_program.main import Path, build; raise SystemExit(build(Path({str(tmp_path)!r})))"
    built = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 1
    assert "no-such-heading" in built.stderr
    assert "no-such-file" in built.stderr
    assert "unlisted.md" in built.stderr


@pytest.mark.slow
def test_reference_of_turn_context_omits_the_members_for_the_host(tmp_path):
    (tmp_path / "index.rst").write_text(
        api_pages((ROOT / "docs/api.md").read_text())["api/zmqagents.conversations.rst"]
    )
    options = ["--quiet", "--fail-on-warning", "--conf-dir", ROOT / "tools/docs_program"]
    subprocess.run([sys.executable, "-m", "sphinx", *options, tmp_path, tmp_path / "site"], cwd=ROOT, check=True)
    page = (tmp_path / "site/index.html").read_text()
    members = set(re.findall(r'id="zmqagents\.conversations\.TurnContext\.(\w+)"', page))
    assert members >= {"emit", "step", "input", "state"}
    assert members.isdisjoint(HOST_MEMBERS)
    assert 'id="zmqagents.conversations.Adapter.run"' in page
    assert "store_step" not in page
