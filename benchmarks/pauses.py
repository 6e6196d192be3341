"""Times the garbage collections of a process."""

import gc
import time


async def collect() -> float:
    """Run a full collection, and return its milliseconds of CPU time."""
    begun_s = time.thread_time()
    gc.collect()
    return (time.thread_time() - begun_s) * 1e3
