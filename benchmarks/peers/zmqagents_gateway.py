"""AutoGen's gRPC workers on a gateway, where the contender autogen-grpc has AutoGen's own host."""

from __future__ import annotations

from zmqagents.gateway.gateway import Gateway
from zmqagents.gateway.settings import GatewaySettings

from .autogen_grpc import GrpcCaller, GrpcServer
from .base import LOCALHOST, Adapter, Address, Side


class GatewayHost(Side):
    """The gateway."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        cluster = address["cluster"]
        self._gateway = Gateway(GatewaySettings(bind=f"{LOCALHOST}:0"), {"cluster": cluster, "listen": "loopback"})
        return {**address, "host": await self._gateway.start()}

    async def stop(self) -> None:
        """See Side."""
        await self._gateway.stop()


ADAPTER = Adapter(GrpcCaller, GrpcServer, GatewayHost)
