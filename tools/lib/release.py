"""Builds the source distribution and the wheel, checks them with twine, and packs for NuGet. It uploads nothing.

PyPI can't resolve the README's relative links. So the build uses a copy of the package, in which they lead to the
release's tag on GitHub.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from configparser import ConfigParser
from pathlib import Path

from twine.commands.check import check

from tools.lib import dotnet
from zmqagents import __version__

ROOT = Path(__file__).resolve().parents[2]
TAG = f"v{__version__}"
SOURCES = ("zmqagents", "setup.cfg", "pyproject.toml", "README.md", "LICENSE")
PROJECTS = ("dotnet/ZmqAgents.csproj", "dotnet-hosting/ZmqAgents.Hosting.csproj")
_RELATIVE_LINK = re.compile(r"(?P<text>!?\[[^\]]*\])\((?!#|\w+:)(?P<path>[^)\s]+)\)")


def main() -> int:
    """Return the exit status."""
    parser = argparse.ArgumentParser(prog="tools/build_release", description=__doc__)
    parser.add_argument("repository", metavar="OWNER/NAME", help="the repository on GitHub")
    parser.add_argument("--tag", help="fail unless the version, the changelog and the README are ready for this tag")
    parser.add_argument("--output", type=Path, default=ROOT / "dist", metavar="FOLDER", help="default: dist")
    options = parser.parse_args()
    if not re.fullmatch(r"[\w-]+/[\w.-]+", options.repository):
        parser.error(f"write the repository as OWNER/NAME, not as {options.repository}")
    if options.tag is not None and (problem := _why_not_ready(options.tag)):
        parser.error(problem)
    if shutil.which("dotnet") is None:
        parser.error("the NuGet packages need the .NET 10 SDK: put dotnet on the PATH")
    with tempfile.TemporaryDirectory() as folder:
        _copy_tracked_sources(Path(folder), *(str(Path(project).parent) for project in PROJECTS))
        _pack(Path(folder), options.repository, options.output.resolve())
    with tempfile.TemporaryDirectory() as folder:
        _copy_tracked_sources(Path(folder), *SOURCES)
        _link_to_repository(Path(folder), options.repository)
        subprocess.run([sys.executable, "-m", "build", "--outdir", options.output.resolve()], cwd=folder, check=True)
    has_failed = check([str(path) for path in options.output.glob(f"zmqagents-{__version__}*")], strict=True)
    return int(has_failed)


def _why_not_ready(tag: str) -> str | None:
    if tag != TAG:
        return f"the tag is {tag}, but zmqagents/_version.py needs {TAG}"
    newest = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), flags=re.MULTILINE)[0]
    if newest != __version__:
        return f"change the heading {newest!r} in CHANGELOG.md to {__version__!r}"
    if "not on PyPI" in (ROOT / "README.md").read_text(encoding="utf-8"):
        return "README.md says that the package is not on PyPI: change its install commands, as CONTRIBUTING.md says"
    return None


def _pack(folder: Path, repository: str, output: Path) -> None:
    """Build the NuGet packages from the sources in the folder."""
    home = f"https://github.com/{repository}"
    links = {"RepositoryUrl": home, "PackageProjectUrl": f"{home}/blob/{TAG}/docs/csharp.md"}
    environment = os.environ | dotnet.settings(folder / "built") | links
    for project in PROJECTS:
        command = ["dotnet", "pack", project, "-warnaserror", "--output", str(output)]
        subprocess.run(command, cwd=folder, env=environment, check=True)


def _copy_tracked_sources(folder: Path, *sources: str) -> None:
    for name in subprocess.check_output(["git", "ls-files", *sources], cwd=ROOT, text=True).splitlines():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)


def _link_to_repository(folder: Path, repository: str) -> None:
    """Make the links of the README absolute, and add the project's URLs to the metadata."""
    home = f"https://github.com/{repository}"
    pages, pictures = f"{home}/blob/{TAG}", f"https://raw.githubusercontent.com/{repository}/{TAG}"

    def absolute(link: re.Match[str]) -> str:
        return f"{link['text']}({pictures if link['text'].startswith('!') else pages}/{link['path']})"

    readme = folder / "README.md"
    text = readme.read_text(encoding="utf-8").replace("https://github.com/<owner>/zmqagents", home)
    readme.write_text(_RELATIVE_LINK.sub(absolute, text), encoding="utf-8")

    urls = {"Source": home, "Documentation": f"{pages}/docs/index.md", "Changelog": f"{pages}/CHANGELOG.md"}
    setup = ConfigParser()
    setup.read(folder / "setup.cfg", encoding="utf-8")
    setup["metadata"]["project_urls"] = "".join(f"\n{label} = {url}" for label, url in urls.items())
    with (folder / "setup.cfg").open("w", encoding="utf-8") as file:
        setup.write(file)
