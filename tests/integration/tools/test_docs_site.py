"""tools/docs, mostly on a small manual. tools/test --full builds the real site."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import async_playwright, expect

from tests.support.browsers import launch_chromium
from tools.docs_program.api import api_pages
from tools.docs_program.llms import write_llms_files
from tools.docs_program.sources import SourceTree
from zmqagents import conversations, errors
from zmqagents.conversations.context import HOST_MEMBERS

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]


def write_manual(root, **pages):
    (root / "docs").mkdir()
    (root / "README.md").write_text("# Read me\n\n[Manual](docs/index.md)\n")
    for name, text in {"index": "## Guides\n\n- [Calls](calls.md): calls", **pages}.items():
        (root / "docs" / f"{name}.md").write_text(f"# {name}\n\n{text}\n")


def build(root):
    program = f"from tools.docs_program.main import Path, build; raise SystemExit(build(Path({str(root)!r})))"
    return subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)


def test_linked_source_file_becomes_a_page(tmp_path):
    write_manual(tmp_path, calls="[worker](../worker.py), but not `handlers[0](message)`")
    (tmp_path / "worker.py").write_text("print(1)")
    SourceTree(tmp_path).write(tmp_path / "out")
    assert "[worker](/worker.py.md), but not `handlers[0](message)`" in (tmp_path / "out/calls.md").read_text()
    assert "python\nprint(1)\n" in (tmp_path / "out/worker.py.md").read_text()


@pytest.mark.parametrize(
    ("name", "file", "target"),
    [
        ("host", "conversations/hosting/registration.py", "zmqagents.conversations.host"),
        ("ZmqAgentRuntime.remind", "runtime/runtime.py", "zmqagents.ZmqAgentRuntime.remind"),
        ("StoreError", "errors.py", "zmqagents.errors.StoreError"),
        ("zmqagents.http", "http/__init__.py", "zmqagents.http"),
    ],
)
def test_link_to_a_docstring_outside_a_code_block_leads_to_the_reference(tmp_path, name, file, target):
    link = f"[`{name}`](../zmqagents/{file})"
    block = f"```\n{link}\n```"
    write_manual(tmp_path, calls=f"{link}\n{block}")
    SourceTree(tmp_path).write(tmp_path / "out")
    assert f"[`{name}`](#{target})\n{block}" in (tmp_path / "out/calls.md").read_text()


def test_build_fails_on_broken_links_and_an_unlisted_page(tmp_path):
    links = "[file](no-such-file.md), [heading](index.md#no-such-heading), [`no_such_name`](../zmqagents/errors.py)"
    write_manual(tmp_path, calls=links, unlisted="Text")
    built = build(tmp_path)
    assert built.returncode == 1
    assert "no-such-heading" in built.stderr
    assert "no-such-file" in built.stderr
    assert "no_such_name" in built.stderr
    assert "unlisted.md" in built.stderr


@pytest.mark.slow
def test_reference_of_conversations_has_every_exported_name_but_no_member_for_the_host(tmp_path):
    (tmp_path / "index.rst").write_text(
        api_pages((ROOT / "docs/api.md").read_text())["api/zmqagents.conversations.rst"]
    )
    options = ["--quiet", "--fail-on-warning", "--conf-dir", ROOT / "tools/docs_program"]
    subprocess.run([sys.executable, "-m", "sphinx", *options, tmp_path, tmp_path / "site"], cwd=ROOT, check=True)
    page = (tmp_path / "site/index.html").read_text()
    expected = {one for one in conversations.__all__ if not hasattr(errors, one)}  # errors have their own page
    expected |= {f"SubmittedTurn.{method}" for method in ("result", "status", "parts", "retry", "cancel")}
    assert expected <= set(re.findall(r'id="zmqagents\.conversations\.([\w.]+)"', page))
    members = set(re.findall(r'id="zmqagents\.conversations\.TurnContext\.(\w+)"', page))
    assert members >= {"emit", "step", "input", "state"}
    assert members.isdisjoint(HOST_MEMBERS)
    assert 'id="zmqagents.conversations.Adapter.run"' in page


@pytest.mark.slow
async def test_site_draws_the_diagrams_of_the_architecture_without_a_server(tmp_path):
    diagrams = re.findall(r"^```mermaid.*?^```", (ROOT / "ARCHITECTURE.md").read_text(), re.DOTALL | re.MULTILINE)
    write_manual(tmp_path, index="Text\n\n## Guides\n\n- [Calls](calls.md)", calls="\n\n".join(diagrams))
    built = build(tmp_path)
    assert built.returncode == 0, built.stderr
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page()
        await page.goto((tmp_path / "build/docs/calls.html").as_uri())
        await expect(page.locator(".diagram")).to_have_count(len(diagrams))
        assert await page.locator(".diagram path").count() == "".join(diagrams).count(" --> ") > 0
        await browser.close()


INDEX = """\
Runs agents
anywhere.

## Guides

- [Jobs](jobs.md): stored
  calls
- [Calls](calls.md), and streams

## Project

- [Security](../SECURITY.md)"""

LLMS = """\
# zmqagents

> Runs agents anywhere.

[llms-full.txt](llms-full.txt) has the README and the manual in one file.

## Guides

- [Jobs](markdown/docs/jobs.md): stored calls
- [Calls](markdown/docs/calls.md): Calls, and streams

## Optional

- [Security](markdown/SECURITY.md)
"""


def test_site_has_the_index_and_the_manual_for_language_models(tmp_path):
    write_manual(tmp_path, index=INDEX, calls="`handlers[0](message)`", jobs="[Calls](calls.md#calls)")
    (tmp_path / "SECURITY.md").write_text("# Security\n\nReport it privately.\n")
    built, site = build(tmp_path), tmp_path / "build/docs"
    assert built.returncode == 0, built.stderr
    assert "Report it privately." in (site / "SECURITY.html").read_text()
    assert (site / "llms.txt").read_text() == LLMS
    assert (site / "llms-full.txt").read_text() == (
        "<!-- markdown/README.md -->\n# Read me\n\n[Manual](markdown/docs/index.md)\n\n"
        "<!-- markdown/docs/jobs.md -->\n# jobs\n\n[Calls](markdown/docs/calls.md#calls)\n\n"
        "<!-- markdown/docs/calls.md -->\n# calls\n\n`handlers[0](message)`\n"
    )


def test_real_manual_for_language_models_is_complete_and_its_links_resolve(tmp_path):
    tree, site = SourceTree(ROOT), tmp_path / "site"
    tree.write(tmp_path / "sources")
    write_llms_files(ROOT, [*tree.files, *tree.docstring_files], site)
    included = set(re.findall(r"^<!-- markdown/(\S+) -->$", (site / "llms-full.txt").read_text(), re.MULTILINE))
    patterns = ("README.md", "docs/**/*.md", "examples/README.md", "examples/*/*.md", "benchmarks/README.md")
    manual = {page.relative_to(ROOT).as_posix() for pattern in patterns for page in ROOT.glob(pattern)}
    assert included == manual - {"docs/index.md"}
    for page in (site / "llms.txt", site / "llms-full.txt", *site.rglob("*.md")):
        prose = re.sub(r"^```.*?^```|`[^`]*`", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
        links = re.findall(r"\]\((?!\w+:)([^)#\s]+)", prose)
        assert [link for link in links if not (page.parent / link).is_file()] == [], page
