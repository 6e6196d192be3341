"""Occupies the threads in which frameworks run synchronous tools."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager


@asynccontextmanager
async def full_default_executor():
    """A block in which all work for the running loop's default executor waits."""
    loop = asyncio.get_running_loop()
    release = threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    tool = loop.run_in_executor(None, release.wait)
    try:
        yield
    finally:
        release.set()
        await tool
