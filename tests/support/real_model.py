"""A small real model in llama.cpp's server. ``tools/real-model`` installs both; nothing here downloads."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import SkipTest

from tests.support.cache import CACHE, is_cached
from tests.support.requirements import require, require_tool
from tests.support.timeouts import DEADLINE_S

NAME = "ibm-granite/granite-4.0-350m"
BUILD = 9222
LLAMA_CPP = CACHE / f"llama.cpp-{BUILD}"
WEIGHTS = CACHE / "granite-4.0-350m-q8/model.gguf"
REFUSAL = WEIGHTS.with_name("refusal.txt")
"""Exists if the hub has refused the latest download, and says why."""

# One thread and one slot, so that the machine's load can't change the arithmetic, and with it the answer.
OPTIONS = "--threads 1 --threads-batch 1 --poll 0 --parallel 1 --temp 0 --ctx-size 4096 --n-predict 128 --jinja"


def require_real_model() -> None:
    """End the test unless the model is set up. The hub's refusal skips it even where all is required."""
    if REFUSAL.exists():
        raise SkipTest(REFUSAL.read_text())
    is_set_up = is_cached(LLAMA_CPP.name) and is_cached(WEIGHTS.parent.name)
    require(is_set_up, "needs the model that tools/real-model sets up")


@contextmanager
def serving() -> Iterator[dict[str, str]]:
    """Run the server, and yield the environment variables that point the examples at it."""
    prefix = [require_tool("setpriv"), "--pdeathsig=KILL"] if sys.platform == "linux" else []
    command = [*prefix, str(LLAMA_CPP / "bin/llama-server"), "--model", str(WEIGHTS), *OPTIONS.split()]
    command += ["--host", "127.0.0.1", "--port", "0", "--offline", "--no-ui"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LLAMA_")}
    environment |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    with (
        tempfile.NamedTemporaryFile(prefix="llama-server-") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=environment) as server,
    ):
        try:
            url = _url_once_ready(server, Path(log.name))
            yield {"OPENAI_MODEL": NAME, "OPENAI_BASE_URL": f"{url}/v1", "OPENAI_API_KEY": "none"}
        finally:
            server.kill()


def _url_once_ready(server: subprocess.Popen[bytes], log: Path) -> str:
    until = time.monotonic() + 3 * DEADLINE_S
    while True:
        output = log.read_text(errors="replace")
        if ready := re.search(r"listening on (http://127\.0\.0\.1:\d+)\s", output):  # after the model has loaded
            return ready[1]
        assert server.poll() is None, output
        assert time.monotonic() < until, output
        time.sleep(0.1)
