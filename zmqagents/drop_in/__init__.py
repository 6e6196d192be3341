"""AutoGen's runtime classes, for programs that change only their import."""

from zmqagents.drop_in.grpc_runtime import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost
from zmqagents.drop_in.single_threaded import SingleThreadedAgentRuntime

__all__ = ["GrpcWorkerAgentRuntime", "GrpcWorkerAgentRuntimeHost", "SingleThreadedAgentRuntime"]
