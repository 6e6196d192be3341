from __future__ import annotations

import subprocess
import sys

from tests.support.timeouts import DEADLINE_S


def test_discovery_imports_neither_zeroconf_nor_autogen_until_mdns_is_asked_for() -> None:
    program = """
import sys
import zmqagents.discovery
assert not {"zeroconf", "ifaddr", "autogen_core"} & set(sys.modules), sorted(sys.modules)
from zmqagents.discovery.mdns import MdnsDiscovery
MdnsDiscovery()
assert "zeroconf" in sys.modules
assert "autogen_core" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE_S)
