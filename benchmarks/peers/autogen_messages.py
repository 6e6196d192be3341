"""AutoGen's gRPC runtime: realistic messages. Its host and worker get our worker's collector."""

from __future__ import annotations

from autogen_core import AgentRuntime, try_get_known_serializers_for_type
from autogen_ext.runtimes.grpc import GrpcWorkerAgentRuntime

from benchmarks.worker import tune_as_worker

from .autogen_grpc import GrpcCaller, GrpcHost, GrpcServer
from .base import Adapter, Address
from .messages import Chat, Invoices, MessageSender, Receipt, Vectors, register_receivers
from .zmqagents_runtime import freeze_as_worker


def _add_serializers(runtime: AgentRuntime) -> None:
    for cls in (Chat, Invoices, Vectors, Receipt):
        runtime.add_message_serializer(try_get_known_serializers_for_type(cls))


class TunedHost(GrpcHost):
    """The broker."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        freeze_as_worker()
        tune_as_worker()
        return await super().start(address)


class SinkServer(GrpcServer):
    """Hosts the sink and the subscribers."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        _add_serializers(self._runtime)
        await register_receivers(self._runtime, self.inbox)
        freeze_as_worker()
        tune_as_worker()
        return address


class Sender(MessageSender, GrpcCaller):
    """Calls it."""

    _runtime: GrpcWorkerAgentRuntime

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        _add_serializers(self._runtime)
        return address


ADAPTER = Adapter(Sender, SinkServer, TunedHost)
