"""Finding peers: by mDNS, or at addresses that the user gives.

``mdns`` is not imported here: zeroconf is needed only where that is used.
"""

from __future__ import annotations

from zmqagents.discovery.base import Advertisement, CombinedDiscovery, DiscoveredPeer, Discovery, Found
from zmqagents.discovery.static import StaticDiscovery

__all__ = ["Advertisement", "CombinedDiscovery", "DiscoveredPeer", "Discovery", "Found", "StaticDiscovery"]
