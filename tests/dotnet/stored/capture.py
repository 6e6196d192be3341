"""Runs work.py on a release from Git history, and saves the stores that it leaves. The argument is the release."""

import contextlib
import sys
import tempfile
import time
from pathlib import Path

from tests.compatibility.releases import RELEASES
from tests.compatibility.stored import capture, captures, dumps
from tests.dotnet.ledgers import PROJECT, built_ledgers
from tests.dotnet.programs import with_csharp
from tests.dotnet.stored import CLUSTER, LIBRARIES, path_of
from tests.support.processes import ROOT


def main(release):
    with contextlib.ExitStack() as stack:
        stage = capture.Stage(release, stack)
        (stage._source / "tools").symlink_to(ROOT / "tools")  # the helpers of these tests import it
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-")))
        with_csharp(RELEASES[release], folder)
        command = built_ledgers(folder / PROJECT.relative_to(ROOT), folder / "build")
        for library in LIBRARIES:
            url = f"sqlite://{folder}/{library}.db"
            failure = stage.python("-m", "tests.dotnet.stored.work", url, library, *command)
            captured = captures.Capture(
                commit=RELEASES[release],
                cluster=CLUSTER,
                captured_s=int(time.time()),
                files={"failure": failure.decode()},
                dump=dumps.DUMP["sqlite"](url),
                export=stage.python("-m", "zmqagents", "state", "export", "--state", url).decode().split("\n"),
            )
            capture._refuse_traces_of_this_machine(captured.text())
            captured.write(path_of(release, library))


if __name__ == "__main__":
    main(sys.argv[1])
