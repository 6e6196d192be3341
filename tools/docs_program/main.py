"""The command line of tools/docs."""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

# Sphinx would load these later. Importing them here lets tools/docs set up its environment if they are missing.
import autogen_agentchat  # noqa: F401
import furo  # noqa: F401
import myst_parser  # noqa: F401
from sphinx.cmd.build import build_main

from .llms import write_llms_files
from .sources import SourceTree

HERE = Path(__file__).resolve().parent


def build(root: Path) -> int:
    """Build the manual of the repository at ``root`` in its build/docs, and return the exit status."""
    site = root / "build" / "docs"
    tree = SourceTree(root)
    with TemporaryDirectory() as sources:
        tree.write(Path(sources))
        shutil.rmtree(site, ignore_errors=True)
        options = ["--quiet", "--fail-on-warning", "--conf-dir", str(HERE), "--doctree-dir", f"{sources}/.doctrees"]
        if build_main([*options, sources, str(site)]):
            return 1
    write_llms_files(root, [*tree.files, *tree.docstring_files], site)
    print(f"Open {(site / 'index.html').as_uri()}")
    print("For excerpts in search results, serve it: python3 -m http.server -b 127.0.0.1 -d build/docs")
    return 0


def main() -> int:
    """Build the manual, and return the exit status."""
    argparse.ArgumentParser(
        prog="tools/docs",
        description="Builds the manual and the API reference as a searchable site in build/docs, with llms.txt.",
        epilog="Exits with 1 on a broken link, a malformed docstring, or a page that docs/index.md does not list.",
    ).parse_args()
    return build(HERE.parents[1])
