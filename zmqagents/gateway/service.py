"""The gRPC service that AutoGen's workers connect to: ``agents.AgentRpc``.

Each worker is a member of the cluster of its own while it is connected. So others see it as any other process: its
agents are placed as theirs are, and it leaves when it disconnects. Its registrations are retained for a while,
because AutoGen's workers don't register again when they reconnect.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable
from typing import Any, TypeAlias

import grpc
from autogen_core import Subscription, TypePrefixSubscription, TypeSubscription
from autogen_ext.runtimes.grpc.protos import agent_worker_pb2 as pb2
from google.protobuf.message import DecodeError

from zmqagents._logging import Log
from zmqagents._tasks import create_task, try_set_result
from zmqagents.config import Settings
from zmqagents.gateway.client import GatewayClient, WorkerSubscription
from zmqagents.gateway.payloads import DOTNET_READS, PYTHON_READS
from zmqagents.gateway.runtime import OpaqueRuntime
from zmqagents.gateway.send_queue import SendQueue
from zmqagents.gateway.settings import GatewaySettings
from zmqagents.gateway.worker import GrpcWorker

logger = Log("zmqagents.gateway")

SERVICE = "agents.AgentRpc"

RETENTION_S = 150.0  # a gRPC client waits for up to 144 s before it connects again (gRPC's connection backoff)
MAX_CLIENTS = 1_024  # including disconnected ones; the one that left first is forgotten
MAX_ID_CHARS = 200
ENVELOPE_BYTES = 16 << 10  # more than the ids and names around a payload
STOPPED = "the gateway was stopped"

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
Reason: TypeAlias = tuple[grpc.StatusCode, str]


class Service:
    """Handles the calls of gRPC clients."""

    def __init__(self, settings: GatewaySettings, member: Settings) -> None:
        """Create a service whose workers join the cluster with the settings ``member``."""
        self._settings = settings
        self._member = member
        self._clients: dict[str, GatewayClient] = {}
        self._ends: dict[GatewayClient, asyncio.Future[Reason]] = {}
        """A future for each connection. Setting it ends the connection."""
        self._hosts: dict[str, GrpcWorker] = {}
        """Connected workers by the agent types that they have registered."""
        self._leaving: set[asyncio.Task[None]] = set()
        self._stopping = False

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the handler of this service's methods, for a gRPC server."""
        unary = grpc.unary_unary_rpc_method_handler
        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "OpenChannel": grpc.stream_stream_rpc_method_handler(self._open_channel),
                "RegisterAgent": unary(
                    self._register_agent,
                    pb2.RegisterAgentTypeRequest.FromString,
                    pb2.RegisterAgentTypeResponse.SerializeToString,
                ),
                "AddSubscription": unary(
                    self._add_subscription,
                    pb2.AddSubscriptionRequest.FromString,
                    pb2.AddSubscriptionResponse.SerializeToString,
                ),
                "RemoveSubscription": unary(
                    self._remove_subscription,
                    pb2.RemoveSubscriptionRequest.FromString,
                    pb2.RemoveSubscriptionResponse.SerializeToString,
                ),
                "GetSubscriptions": unary(
                    self._get_subscriptions,
                    pb2.GetSubscriptionsRequest.FromString,
                    pb2.GetSubscriptionsResponse.SerializeToString,
                ),
            },
        )

    # -- authentication ----------------------------------------------------------------------------------------

    async def _client(self, context: Context) -> GatewayClient:
        """Return the calling worker. Aborts the call if it is unauthenticated, or has no client-id."""
        metadata = _metadata(context)
        token = self._settings.token
        if token is not None and not _has_token(metadata, token):
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "this gateway requires a valid token")
        identity = metadata.get("client-id", "")
        if not 0 < len(identity) <= MAX_ID_CHARS or not identity.isprintable():
            text = f"client-id metadata not found: it has to have 1 to {MAX_ID_CHARS} characters"
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
        if self._stopping:
            await context.abort(grpc.StatusCode.UNAVAILABLE, STOPPED)
        self._forget_disconnected()
        client = self._clients.get(identity)
        if client is None:
            if len(self._clients) >= MAX_CLIENTS:
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "this gateway has too many workers")
            client = self._clients[identity] = GatewayClient(identity, asyncio.get_running_loop().time())
        return client

    def _forget_disconnected(self) -> None:
        """Forget workers that disconnected long ago, and the oldest ones if there are too many."""
        until_s = asyncio.get_running_loop().time() - RETENTION_S
        away = sorted(
            (client for client in self._clients.values() if client not in self._ends),
            key=lambda client: client.disconnected_s,
        )
        surplus = len(self._clients) - MAX_CLIENTS + 1
        for count, client in enumerate(away):
            if count >= surplus and client.disconnected_s > until_s:
                break
            del self._clients[client.identity]

    # -- the connection of a worker ----------------------------------------------------------------------------

    async def _open_channel(self, messages: AsyncIterator[bytes], context: Context) -> None:
        client = await self._client(context)
        end: asyncio.Future[Reason] = asyncio.get_running_loop().create_future()
        former = self._ends.get(client)
        if former is None and len(self._ends) >= self._settings.max_workers:
            text = f"this gateway is at its limit of {self._settings.max_workers} workers (--max-workers)"
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, text)
        self._ends[client] = end
        if former is not None:
            try_set_result(former, (grpc.StatusCode.ABORTED, "replaced by a new connection with this client-id"))
        try:
            async with client.turn:
                if not end.done():
                    await self._serve(client, messages, context, end)
        finally:
            if self._ends.get(client) is end:
                del self._ends[client]
                client.disconnected_s = asyncio.get_running_loop().time()
        if end.done():
            await context.abort(*end.result())

    async def _serve(
        self, client: GatewayClient, messages: AsyncIterator[bytes], context: Context, end: asyncio.Future[Reason]
    ) -> None:
        """Let the worker be a member of the cluster, until it disconnects or ``end`` is set."""
        worker = self._create_worker(client.identity, context)
        try:
            async with client.changing:
                await worker.runtime.join()
                for agent_type in [name for name in client.types if self._owner(name, client) is not None]:
                    logger.warning(
                        "gateway-type-taken",
                        "%s reconnected, but another worker now hosts its agent type %s",
                        worker.name,
                        agent_type,
                    )
                    del client.types[agent_type]
                await client.enter(worker)
                self._hosts.update(dict.fromkeys(client.types, worker))
            await context.send_initial_metadata(())
            logger.info("gateway-worker-connected", "%s connected from %s", worker.name, context.peer())
            try:
                await worker.serve(messages, end)
            except DecodeError:
                try_set_result(
                    end, (grpc.StatusCode.INVALID_ARGUMENT, "not a valid message in AutoGen's gRPC protocol")
                )
            finally:
                logger.info(
                    "gateway-worker-disconnected",
                    "%s disconnected; its registrations are retained for %g s",
                    worker.name,
                    RETENTION_S,
                )
        finally:
            client.worker = None
            for agent_type in client.types:
                if self._hosts.get(agent_type) is worker:
                    del self._hosts[agent_type]
            leaving = create_task(worker.depart())
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)

    def _create_worker(self, identity: str, context: Context) -> GrpcWorker:
        is_dotnet = "grpc-dotnet" in _metadata(context).get("user-agent", "")
        name, largest_bytes = f"grpc-{identity}", self._settings.max_message_bytes
        reads = DOTNET_READS if is_dotnet else PYTHON_READS
        settings: Settings = {**self._member, "instance_id": name}
        return GrpcWorker(
            name,
            OpaqueRuntime(reads, largest_bytes - ENVELOPE_BYTES, **settings),
            SendQueue(context.write),
            max_message_bytes=largest_bytes,
            answer_timeout_s=self._settings.answer_timeout_s,
            accepts_errors=not is_dotnet,
            has_login=not self._settings.no_login,
            hosts=self._hosts,
        )

    # -- registration ------------------------------------------------------------------------------------------

    async def _register_agent(
        self, request: pb2.RegisterAgentTypeRequest, context: Context
    ) -> pb2.RegisterAgentTypeResponse:
        client = await self._client(context)
        owner = self._owner(request.type, client)
        if owner is not None:
            text = (
                f"Agent type {request.type} already registered with client {owner.identity}: gRPC workers can't share a"
                " type, because each would deliver an event to all of its subscribed agents. To share a type, host it"
                " with ZmqAgentRuntime"
            )
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
        await _or_refuse(client.add_type(request.type), context)
        if client.worker is not None:
            self._hosts[request.type] = client.worker
        return pb2.RegisterAgentTypeResponse()

    async def _add_subscription(
        self, request: pb2.AddSubscriptionRequest, context: Context
    ) -> pb2.AddSubscriptionResponse:
        client = await self._client(context)

        async def add() -> None:
            await client.add_subscription(_read_subscription(request.subscription))

        await _or_refuse(add(), context)
        return pb2.AddSubscriptionResponse()

    async def _remove_subscription(
        self, request: pb2.RemoveSubscriptionRequest, context: Context
    ) -> pb2.RemoveSubscriptionResponse:
        client = await self._client(context)
        await _or_refuse(client.remove_subscription(request.id), context)
        return pb2.RemoveSubscriptionResponse()

    async def _get_subscriptions(
        self, _: pb2.GetSubscriptionsRequest, context: Context
    ) -> pb2.GetSubscriptionsResponse:
        client = await self._client(context)
        return pb2.GetSubscriptionsResponse(subscriptions=map(_write_subscription, client.subscriptions.values()))

    def _owner(self, agent_type: str, client: GatewayClient) -> GatewayClient | None:
        """Return the connected worker, other than this one, that has registered the type."""
        return next((other for other in self._ends if other is not client and agent_type in other.types), None)

    # -- shutdown ----------------------------------------------------------------------------------------------

    async def stop(self) -> None:
        """Let all members leave the cluster, and then end their workers' connections."""
        self._stopping = True
        workers = [client.worker for client in self._ends if client.worker is not None]
        await asyncio.gather(*(worker.leave() for worker in workers))
        for end in self._ends.values():
            try_set_result(end, (grpc.StatusCode.UNAVAILABLE, STOPPED))

    async def stopped(self) -> None:
        """Wait until all members have left. Call it after all connections have ended."""
        await asyncio.gather(*self._leaving)


def _metadata(context: Context) -> dict[str, str]:
    return {name: value for name, value in context.invocation_metadata() or () if isinstance(value, str)}


def _has_token(metadata: dict[str, str], token: str) -> bool:
    """Return whether the token is in ``authorization``, or in the user agent, where AutoGen's workers can put it."""
    given = [metadata.get("authorization", "").removeprefix("Bearer "), *metadata.get("user-agent", "").split()]
    return any(hmac.compare_digest(candidate.encode(), token.encode()) for candidate in given)


async def _or_refuse(work: Awaitable[None], context: Context) -> None:
    """Await ``work``; an invalid argument aborts the worker's call."""
    try:
        await work
    except ValueError as error:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))


def _read_subscription(message: pb2.Subscription) -> WorkerSubscription:
    exact, by_prefix = message.typeSubscription, message.typePrefixSubscription
    if message.HasField("typeSubscription"):
        return TypeSubscription(exact.topic_type, exact.agent_type, message.id)
    if message.HasField("typePrefixSubscription"):
        return TypePrefixSubscription(by_prefix.topic_type_prefix, by_prefix.agent_type, message.id)
    raise ValueError("the subscription has neither a topic type nor a prefix")


def _write_subscription(subscription: Subscription) -> pb2.Subscription:
    message = pb2.Subscription(id=subscription.id)
    if isinstance(subscription, TypeSubscription):
        message.typeSubscription.topic_type = subscription.topic_type
        message.typeSubscription.agent_type = subscription.agent_type
    elif isinstance(subscription, TypePrefixSubscription):
        message.typePrefixSubscription.topic_type_prefix = subscription.topic_type_prefix
        message.typePrefixSubscription.agent_type = subscription.agent_type
    return message
