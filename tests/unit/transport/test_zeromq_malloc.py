"""The purpose of the malloc thresholds: no repeated page faults for large messages or the application's buffers."""

from __future__ import annotations

import platform
import resource
import subprocess
import sys

import pytest

from tests.support.timeouts import DEADLINE_S

_WORK = """
import resource, sys
from zmqagents.transport.zeromq.malloc import set_thresholds

bytes(1 << 20)  # as the first large message does: from now on, blocks of this size are on the heap
if sys.argv[1] == "kept":
    set_thresholds()

def work(rounds):
    for _ in range(rounds):
        blocks = [b"x" * (1 << 20) for _ in range(4)]

work(10)
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
work(100)
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(case: str) -> int:
    """Page faults of a process that a hundred times takes and frees 4 MiB."""
    done = subprocess.run(
        [sys.executable, "-c", _WORK, case], check=True, capture_output=True, text=True, timeout=DEADLINE_S
    )
    return int(done.stdout)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="of glibc")
def test_memory_of_repeated_large_messages_is_retained() -> None:
    kept, given_back = page_faults("kept"), page_faults("as it is")
    assert kept < given_back / 10


_COPY = """
import resource, sys
from zmqagents.transport.zeromq.malloc import set_thresholds

set_thresholds()
photo = b"x" * int(sys.argv[1])
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    bytearray(photo)
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="of glibc")
@pytest.mark.parametrize("size_bytes", [12 << 20, 30 << 20])
def test_large_buffers_of_the_application_reuse_their_memory(size_bytes):
    faults = int(subprocess.check_output([sys.executable, "-c", _COPY, str(size_bytes)], timeout=DEADLINE_S))
    assert faults < 2 * size_bytes / resource.getpagesize()
