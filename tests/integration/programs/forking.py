"""For a program that imports an agent framework once, which takes seconds, and forks a host on each command."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import threading
import traceback

from tests.integration.programs.reporting import report


def fork_on_command(serve):
    """The command "fork" runs ``serve`` with its arguments in a child; "kill" ends the child with that ``pid``."""
    reading, writing = os.pipe()
    for line in sys.stdin:
        command = json.loads(line)
        if command.pop("do") == "kill":
            with contextlib.suppress(ProcessLookupError):
                os.kill(command["pid"], signal.SIGKILL)
            report("kill", value=os.waitpid(command["pid"], 0)[0])
        elif os.fork() == 0:
            os.close(writing)
            threading.Thread(target=_end_with_parent, args=[reading], daemon=True).start()
            try:
                asyncio.run(serve(**command))
            except Exception:  # noqa: BLE001
                traceback.print_exc()
            finally:
                os._exit(0)


def _end_with_parent(pipe):
    os.read(pipe, 1)
    os._exit(70)
