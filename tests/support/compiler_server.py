"""One C# compiler for all the builds of a test run, since a new one spends most of its time warming up.

The first build starts the server, and the name keeps it apart from the developer's own. It is no child of pytest, so
CPU reports omit it. If pytest is killed, the server exits when it has been idle for ten minutes.
"""

import contextlib
import os
import shutil
import subprocess
import uuid
from pathlib import Path

from tests.support.timeouts import DEADLINE_S
from tools.lib.dotnet import COMPILER_VARIABLE


def share_compiler(config):
    """Name a server for this process and its children, and stop it at the end of the run."""
    dotnet = shutil.which("dotnet")
    if dotnet is None or COMPILER_VARIABLE in os.environ:  # a parallel test process has inherited the name
        return
    programs = list(Path(dotnet).resolve().parent.glob("sdk/*/Roslyn/bincore/VBCSCompiler.dll"))
    if len(programs) != 1:  # only the program of the SDK that builds is sure to stop its server
        return
    name = f"zmqagents-{uuid.uuid4().hex}"
    os.environ[COMPILER_VARIABLE] = name

    def stop():
        # The command waits until the server is gone, which never happens in a container that reaps no orphans.
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run([dotnet, programs[0], f"-pipename:{name}", "-shutdown"], timeout=DEADLINE_S, check=False)

    config.add_cleanup(stop)
