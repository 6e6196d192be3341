"""The files in ``data``: which of them must exist, and how one is read and written. See README.md."""

import json
import lzma
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.compatibility.stored.scene import module_of, number_of

DATA = Path(__file__).with_name("data")
SCENARIOS = sorted(file.stem for file in Path(__file__).parents[1].glob("scenarios/[a-z]*.py"))

COMPLETE_SINCE = "0.13.0"
"""From this release on, each has every scenario, unless that is of a later feature."""

EARLIER_LAYOUTS = {
    "redis": ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"),
    "postgresql": ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.6.0", "0.7.0"),
}
"""The releases before ``COMPLETE_SINCE`` that have changed a server's scripts or schema."""


@dataclass
class Capture:
    """A store as a release has left it."""

    commit: str
    cluster: str
    captured_s: int
    """The time of the crash, in seconds since 1970."""
    files: dict[str, str]
    dump: list
    export: list[str]
    """The lines of the release's ``state export``. Only SQLite's capture has them."""

    def write(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(lzma.compress(self.text().encode(), preset=6 | lzma.PRESET_EXTREME))

    def text(self):
        return json.dumps(asdict(self), indent=1, ensure_ascii=False) + "\n"


def read(path):
    return Capture(**json.loads(lzma.decompress(path.read_bytes())))


def path_of(release, scenario, engine):
    return DATA / release / f"{scenario}.{engine}.json.xz"


def captured():
    """The release, scenario and engine of each file, oldest first."""
    found = [(path.parent.name, *path.name.split(".")[:2]) for path in DATA.glob("*/*.json.xz")]
    return sorted(found, key=lambda one: (number_of(one[0]), one))


def engines_of(release, scenario):
    """The engines on which that release must have run the scenario. "files" stands for none."""
    module = module_of(scenario)
    is_complete = number_of(release) >= max(number_of(COMPLETE_SINCE), number_of(module.RELEASES[0]))
    if not is_complete and release not in module.RELEASES:
        return []
    if not getattr(module, "HAS_STORE", True):
        return ["files"]
    if not getattr(module, "ON_SERVERS", False):
        return ["sqlite"]
    return ["sqlite", *(engine for engine, changed in EARLIER_LAYOUTS.items() if is_complete or release in changed)]
