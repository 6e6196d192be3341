"""Turns the repository's plain Markdown into Sphinx sources.

The pages contain no Sphinx syntax, so that they also read well in the repository. The navigation comes from the lists
in docs/index.md. Files that pages link to become pages too, so that the site is self-contained. A guide links to a
docstring by its name and its source file. On the site, such a link leads to the API reference instead.
"""

from __future__ import annotations

import re
import shutil
from functools import partial
from pathlib import Path

from .api import api_pages, reference_link

# Code is matched first, so that what looks like a link inside it is left alone.
CODE_OR_LINK = re.compile(r"^```.*?^```|`[^`]*`|\]\((?!\w+:)(?P<path>[^)#\s]+)", re.DOTALL | re.MULTILINE)
_CODE_OR_DOCSTRING_LINK = re.compile(
    r"^```.*?^```|\[`(?P<name>[\w.]+)`\]\((?P<path>(?:\.\./)+zmqagents/(?P<package>\w+)[\w/]*\.py)\)",
    re.DOTALL | re.MULTILINE,
)
_INDEX_ENTRY = re.compile(r"^- \[(.+?)\]\((\S+?\.md)\)", re.MULTILINE)
_IMAGES = {".png", ".svg"}
_LANGUAGES = {".py": "python", ".cs": "csharp", ".json": "json", ".yaml": "yaml", ".yml": "yaml", ".proto": "proto"}


class SourceTree:
    """The README, the pages in docs/, and every file that can be reached from them."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._docs = root / "docs"
        self.files = [root / "README.md", *sorted(self._docs.rglob("*.md"))]
        """The files that the site is made from. ``write`` adds those that the pages link to."""
        self.docstring_files: set[Path] = set()
        """The source files whose docstrings the pages link to. They get no pages of their own."""

    def write(self, folder: Path) -> None:
        """Write the sources into ``folder``."""
        for file in self.files:  # grows as links are followed
            if file.suffix in _IMAGES:
                shutil.copy(file, with_parents(folder / self._name(file)))
            else:
                for name, text in self._pages(file).items():
                    with_parents(folder / name).write_text(text, encoding="utf-8")

    def _name(self, file: Path) -> str:
        name = file.relative_to(self._docs if file.is_relative_to(self._docs) else self._root).as_posix()
        return name if file.suffix in {".md", *_IMAGES} else f"{name}.md"

    def _pages(self, file: Path) -> dict[str, str]:
        name, text = self._name(file), file.read_text(encoding="utf-8")
        if file.suffix != ".md":
            listing = f"````{_LANGUAGES.get(file.suffix, 'text')}\n{text.rstrip()}\n````"
            return {name: f"---\norphan: true\nnosearch: true\n---\n# {file.name}\n\n{listing}\n"}
        text = _CODE_OR_DOCSTRING_LINK.sub(partial(self._link_to_reference, file), text)
        text = CODE_OR_LINK.sub(partial(self._follow, file), text)
        if name == "api.md":
            return api_pages(text)
        if name == "index.md":
            text += _navigation(text)
        elif not file.is_relative_to(self._docs):  # only the pages in docs/ have to be in the index
            text = f"---\norphan: true\n---\n{text}"
        return {name: text}

    def _link_to_reference(self, page: Path, match: re.Match[str]) -> str:
        if match["name"] is None:
            return match[0]
        self.docstring_files.add((page.parent / match["path"]).resolve())
        return reference_link(match["name"], match["package"])

    def _follow(self, page: Path, match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (page.parent / match["path"]).resolve()
        if not (target.is_file() and target.is_relative_to(self._root)):
            return match[0]  # Sphinx reports it, with its page and line
        if target not in self.files:
            self.files.append(target)
        return f"](/{self._name(target)}"


def _navigation(index: str) -> str:
    """Return a group in the sidebar for each section of the index."""
    groups = []
    for section in index.split("\n## ")[1:]:
        entries = "\n".join(f"{title} <{path}>" for title, path in _INDEX_ENTRY.findall(section))
        groups.append(f"\n```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{entries}\n```\n")
    return "".join(groups)


def with_parents(path: Path) -> Path:
    """Create the folders above ``path``, and return it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return path
