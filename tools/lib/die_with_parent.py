"""Runs first in the single file built by tools/build_forwarder.

That file starts itself again as a child, which does the work, and forwards signals to it. SIGKILL can't be forwarded,
so the child would keep running as an orphan.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1  # linux/prctl.h

_parent = os.getppid()
ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
if os.getppid() != _parent:  # it has died meanwhile
    sys.exit(1)
