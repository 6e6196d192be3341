"""The forwarder: relays messages between nodes that can't reach each other (SPEC.md section 12). Needs no AutoGen.

The single-file build unpacks 25 MB into ``TMPDIR``. SIGKILL leaves that copy behind.
"""

from __future__ import annotations

from zmqagents.forwarder.service import Forwarder
from zmqagents.forwarder.settings import ForwarderSettings

__all__ = ["Forwarder", "ForwarderSettings"]
