"""A worker or the HTTP server of the soak. It answers each line of its input with its memory, and ends with it."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import sys
import threading
from functools import lru_cache
from typing import Any, TextIO

import psutil

from tools.chaos_program.logs import log_with_names
from tools.chaos_program.soak.settings import CONVERSATIONS, RETENTION_S, USER_HEADER, shorten_lifetimes

_CACHE = type(lru_cache(len))


def authenticate(request: Any) -> str | None:
    """For ``zmqagents serve``."""
    user: str | None = request.headers.get(USER_HEADER)
    return user


def _report_memory(output: TextIO) -> None:
    """The first report is the baseline. Bounded function caches are emptied, since some take minutes to fill."""
    caches = None
    for _ in sys.stdin:
        if caches is None:
            gc.unfreeze()  # the server has frozen its objects, which hides them
            caches = [one for one in gc.get_objects() if type(one) is _CACHE and one.cache_info().maxsize]
            gc.collect()
            gc.freeze()  # or each collection would traverse all modules
        for cache in caches:
            cache.cache_clear()
        gc.collect()
        value = {"rss": psutil.Process().memory_info().rss, "blocks": sys.getallocatedblocks()}
        print(json.dumps({"what": "memory", "value": value}), file=output, flush=True)
    os._exit(1)  # the conductor has died


async def _work(cluster: str, url: str, *, is_steady: bool) -> None:
    from tools.chaos_program.soak.agents import register  # noqa: PLC0415 - after shorten_lifetimes
    from zmqagents import ZmqAgentRuntime  # noqa: PLC0415

    runtime = ZmqAgentRuntime(cluster=cluster, state=url, event_retention_s=RETENTION_S)
    await register(runtime, is_steady=is_steady)
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with runtime:
        print("ready", flush=True)
        await stopping.wait()


def _serve(cluster: str, url: str) -> None:
    from zmqagents.cli.main import app  # noqa: PLC0415 - after shorten_lifetimes

    options = ["--cluster", cluster, "--state", url, "--bind", "127.0.0.1:0", "--retention", str(RETENTION_S)]
    options += ["--authenticate", "tools.chaos_program.soak.process:authenticate", "--agent", "account"]
    app(["serve", *options, *(f"--conversation={name}" for name in CONVERSATIONS)])


def main(role: str, cluster: str, url: str) -> None:
    """Standard output is for the reports, so all else goes to standard error."""
    shorten_lifetimes()
    output = sys.stdout
    sys.stdout = sys.stderr
    log_with_names()
    threading.Thread(target=_report_memory, args=(output,), daemon=True).start()
    if role == "server":
        _serve(cluster, url)
    else:
        asyncio.run(_work(cluster, url, is_steady=role == "worker"))
    os._exit(0)  # the interpreter would wait for the thread's lock on standard input


if __name__ == "__main__":
    main(*sys.argv[1:])
