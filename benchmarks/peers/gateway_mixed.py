"""A zmqagents process that calls an agent in one of AutoGen's gRPC workers, through a gateway."""

from __future__ import annotations

from .autogen_grpc import GrpcServer
from .base import Adapter
from .zmqagents_gateway import GatewayHost
from .zmqagents_runtime import ZmqCaller

ADAPTER = Adapter(ZmqCaller, GrpcServer, GatewayHost)
