"""What a scenario's half is given. As a program, this runs one half, on whichever release it can import."""

import asyncio
import importlib
import json
import os
import sys
import traceback
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import zmqagents
from tests.compatibility.stored.clock import set_back
from tests.support.processes import FORKED
from tests.support.timeouts import DEADLINE_S

SCENARIOS = "tests.compatibility.scenarios"
SOURCE = Path(zmqagents.__file__).parents[1]


@dataclass
class Scene:
    """The surroundings of one half of a scenario."""

    half: str
    """Either "begin" or "finish"; or "prepare", which a few scenarios have before them."""
    release: str
    """The version that runs ``begin``."""
    url: str
    cluster: str
    folder: Path
    """Text files that ``begin`` leaves here, such as logs of effects, are there for ``finish``."""
    is_imported: bool = False
    """Whether the store was imported from an export."""
    behind_s: int = 0
    """How far the clocks of the store and of the package are set back."""

    def __post_init__(self):
        self.folder = Path(self.folder)
        self._runtimes = []

    def is_from_before(self, version):
        """Whether an earlier release than that has run ``begin``."""
        return number_of(self.release) < number_of(version)

    def now(self):
        """The store's time."""
        return datetime.now(UTC) - timedelta(seconds=self.behind_s)

    def runtime(self, **settings):
        """A runtime on the store, not yet started. It crashes after ``begin``, and is closed after ``finish``."""
        place = {"cluster": self.cluster, "discovery": "none", "listen": "loopback", "state": self.url}
        self._runtimes.append(zmqagents.ZmqAgentRuntime(**place | settings))
        return self._runtimes[-1]

    async def command(self, *arguments, text="", **environment):
        """The output of ``zmqagents ARGUMENTS --state URL``, which must exit with 0."""
        program = ["tests.compatibility.stored.clock", str(self.behind_s)] if self.behind_s else ["zmqagents"]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMQAGENTS_")}
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
        command = FORKED, "-m", *program, *arguments, "--state", self.url
        process = await asyncio.create_subprocess_exec(*command, cwd=SOURCE, env=inherited | environment, **pipes)
        try:
            output, errors = await process.communicate(text.encode())
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()
        assert process.returncode == 0, (output + errors).decode()
        return output.decode()

    async def document(self, *arguments, **environment):
        """As ``command``, with ``--json``."""
        return json.loads(await self.command(*arguments, "--json", **environment))

    async def play(self, scenario):
        """Run the half in this process."""
        try:
            await asyncio.wait_for(getattr(module_of(scenario), self.half)(self), 3 * DEADLINE_S)
        finally:
            if self.half == "finish":
                for runtime in self._runtimes:
                    await asyncio.wait_for(runtime.close(), DEADLINE_S)

    def arguments(self, scenario):
        """The arguments with which another Python process runs the half, and then prints its release."""
        return "-m", __spec__.name, scenario, json.dumps(asdict(self), default=str)


def releases_from(first):
    """That release and all later ones before 0.13.0, for a scenario's ``RELEASES``."""
    return tuple(f"0.{minor}.0" for minor in range(number_of(first)[1], 13))


def number_of(version):
    return tuple(map(int, version.split(".")))


def module_of(scenario):
    return importlib.import_module(f"{SCENARIOS}.{scenario}")


def _assert_one_release():
    """For a module that a release lacks, the editable install supplies today's."""
    files = [getattr(module, "__file__", None) for name, module in sys.modules.items() if name.startswith("zmqagents.")]
    assert not [file for file in files if file and not Path(file).is_relative_to(SOURCE)], files


async def _play_and_crash(scenario, scene):
    try:
        with set_back(scene.behind_s):
            await scene.play(scenario)
        _assert_one_release()
    except BaseException:  # noqa: BLE001 - stopping the event loop would wait for handlers that never end
        traceback.print_exc()
        os._exit(1)
    print(zmqagents.__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(_play_and_crash(sys.argv[1], Scene(**json.loads(sys.argv[2]))))
