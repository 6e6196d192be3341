"""The gateway as a whole: a member of the cluster, and a gRPC server for those that join through it."""

from __future__ import annotations

import grpc

from zmqagents._secrets import masked, may_be_secret
from zmqagents.config import Settings
from zmqagents.errors import ConfigError
from zmqagents.gateway.runtime import OpaqueRuntime
from zmqagents.gateway.service import ENVELOPE_BYTES, Service
from zmqagents.gateway.settings import GatewaySettings

# A killed worker's connection ends at once. One that was cut off is gone after 15 s at most.
PING_EVERY_MS = 5_000
PING_TIMEOUT_MS = 10_000  # allows for a busy machine
CLOSE_S = 1.0  # for connections to end, once their workers were notified


class Gateway:
    """Lets gRPC workers join a cluster."""

    def __init__(self, settings: GatewaySettings, cluster: Settings) -> None:
        """Create a gateway for the cluster with the settings ``cluster``. Raises ConfigError if one is wrong."""
        self._settings = settings
        self._cluster: Settings = {**cluster, "state": None}  # workers persist their agents' states themselves
        self._runtime = OpaqueRuntime((), settings.max_message_bytes, **self._cluster)

    async def start(self) -> str:
        """Join the cluster, and listen. Returns ``host:port``. Raises ConfigError if the port can't be bound."""
        certificate = self._settings.certificate()
        await self._runtime.start()
        try:
            return await self._listen(certificate)
        except BaseException:
            await self._runtime.stop()
            raise

    async def _listen(self, certificate: tuple[bytes, bytes] | None) -> str:
        # The gateway's own process may be a guest. Its workers have agents.
        member: Settings = {
            **self._cluster,
            "discovery": "none",
            "seeds": (self._runtime.endpoint,),
            "guest": False,
        }
        self._service = Service(self._settings, member)
        self._server = grpc.aio.server(
            options=(
                ("grpc.so_reuseport", 0),  # else a second gateway would take half of the workers
                ("grpc.max_receive_message_length", self._runtime.config.max_message_bytes + ENVELOPE_BYTES),
                ("grpc.max_send_message_length", -1),
                ("grpc.keepalive_time_ms", PING_EVERY_MS),
                ("grpc.keepalive_timeout_ms", PING_TIMEOUT_MS),
                ("grpc.http2.ping_timeout_ms", PING_TIMEOUT_MS),  # without this, the line above has no effect
                ("grpc.http2.max_pings_without_data", 0),  # unlimited while a worker is silent
                ("grpc.http2.min_time_between_pings_ms", PING_EVERY_MS),
            )
        )
        self._server.add_generic_rpc_handlers((self._service.handler(),))
        bind = self._settings.bind
        try:
            if certificate is None:
                port = self._server.add_insecure_port(bind)
            else:
                port = self._server.add_secure_port(bind, grpc.ssl_server_credentials([certificate]))
        except RuntimeError as error:
            reason = "" if may_be_secret(bind) else f" ({error})"
            raise ConfigError(
                f"--bind {masked(bind)}: can't listen there; is another gateway running?{reason}"
            ) from None
        await self._server.start()
        return f"{bind.rpartition(':')[0]}:{port}"

    async def stop(self) -> None:
        """Give pending calls time to finish, end the workers' connections, and leave the cluster."""
        await self._service.stop()
        await self._server.stop(CLOSE_S)
        await self._service.stopped()
        await self._runtime.stop()
