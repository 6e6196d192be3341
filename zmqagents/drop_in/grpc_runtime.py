"""The two classes of ``autogen_ext.runtimes.grpc``, for programs that change only that import. They use no gRPC.

The host is a forwarder, and a worker is a runtime that attaches to it and uses no mDNS. So, as in AutoGen, the workers
of one host form a cluster, and meet no others. Beyond loopback, all of them need a key in their environment.

AutoGen's host routes each event, so its programs publish as soon as another worker has subscribed. Here the publisher
routes. A worker therefore synchronizes with its peers after it has changed its subscriptions, and before it publishes
if it was blocked for so long that they may have stopped waiting for it. ``ZmqAgentRuntime`` does neither, because
each costs a round trip to the whole cluster. The host tells a new worker the subscriptions of those that are blocked.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from autogen_core import JSON_DATA_CONTENT_TYPE, PROTOBUF_DATA_CONTENT_TYPE, Subscription, TopicId
from opentelemetry.trace import TracerProvider

from zmqagents._logging import Log
from zmqagents._platform.signals import EXIT_SIGNALS, signals_handled
from zmqagents._secrets import quoted
from zmqagents.config import RuntimeConfig, keys_from_environment, make_config
from zmqagents.drop_in.grpc_addresses import endpoints_to_bind, endpoints_to_dial, scheme_of, with_ipv6
from zmqagents.endpoints import SEALED, is_loopback
from zmqagents.errors import ConfigError
from zmqagents.forwarder import Forwarder, ForwarderSettings
from zmqagents.keys import forwarder_key, is_forwarder_key
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of, validation
from zmqagents.runtime.api.serialization import PayloadRegistry

logger = Log()

_HOST_KEY_ADVICE = (
    "set ZMQAGENTS_CLUSTER_KEY: in the workers to the output of `zmqagents keygen`, and here to that of"
    " `zmqagents keygen --forwarder`. The workers then write sealed://HOST:PORT"
)


class GrpcWorkerAgentRuntime(ZmqAgentRuntime):
    """A ``ZmqAgentRuntime`` that takes the arguments of AutoGen's gRPC worker.

    A subscription is in force in all workers once its call returns, or ``start`` if it was added earlier. A worker
    whose event loop is blocked delays those calls by up to four seconds in all.

    As in AutoGen, a dataclass that is sent to another such worker may contradict its annotations, unless it is stored.

    Args:
        host_address: ``HOST:PORT`` of a ``GrpcWorkerAgentRuntimeHost``, or of ``zmqagents-forwarder``. It may follow
            ``dns:``, and a list may follow ``ipv4:`` or ``ipv6:``. The worker attaches to every host of a list.
            Write ``sealed://HOST:PORT`` if the host has a forwarder key.
        tracer_provider: Receives the spans.
        extra_grpc_config: Ignored. The setting ``max_message_bytes`` limits the size of messages.
        payload_serialization_format: Only validated, since the class of a message decides its format.
        **settings: The other arguments of ``ZmqAgentRuntime``.

    Raises:
        ConfigError: The address or a setting is invalid.
        ValueError: The format is neither JSON nor Protobuf.
    """

    _needs_forwarder = True  # or it would publish its events to nobody

    def __init__(
        self,
        host_address: str,
        tracer_provider: TracerProvider | None = None,
        extra_grpc_config: Sequence[tuple[str, Any]] | None = None,
        payload_serialization_format: str = JSON_DATA_CONTENT_TYPE,
        **settings: Any,
    ) -> None:
        del extra_grpc_config
        if payload_serialization_format not in (JSON_DATA_CONTENT_TYPE, PROTOBUF_DATA_CONTENT_TYPE):
            raise ValueError(f"Unsupported payload serialization format: {payload_serialization_format}")
        self._host_address = host_address
        scheme = scheme_of(host_address)
        self._hosts = [host.with_scheme(scheme) for host in endpoints_to_dial(host_address) if host.port != 0]
        settings.setdefault("discovery", "none")
        super().__init__(broker_url=",".join(self._hosts) or None, tracer_provider=tracer_provider, **settings)

    def _make_payloads(self) -> PayloadRegistry:
        return PayloadRegistry(on_change=self._registry_changed, is_lenient=True)

    def start(self) -> Coroutine[Any, Any, None]:
        """Join the host's other workers. If that fails, the worker can be started again.

        Returns:
            A coroutine, as in AutoGen 0.7. In a running event loop, it need not be awaited, as in early AutoGen 0.4.

        Raises:
            ConfigError: The host's port is 0.
            ConnectionError: No host responds. If gRPC is imported, it is also an ``AioRpcError``, as in AutoGen.
            RuntimeError: The runtime is already started.
        """
        if not self._hosts:  # AutoGen, too, creates such a worker, and fails to connect
            raise ConfigError(
                f"host_address={quoted(self._host_address)}: a worker can't connect to port 0. Give the host and its"
                " workers the same port, such as 'localhost:50051'"
            )
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # for run_until_complete or run_coroutine_threadsafe
            return self._start_in_loop()
        return _OptionalCoroutine(partial(self._finish_start, super().start()))

    async def _start_in_loop(self) -> None:
        await self.start()

    async def _finish_start(self, starting: Awaitable[None]) -> None:
        try:
            await starting
        except ConnectionError as error:
            raise _unavailable(str(error)) from None
        await internals_of(self).synchronize()

    async def add_subscription(self, subscription: Subscription) -> None:
        """Add a subscription, and wait until the other workers know of it."""
        await super().add_subscription(subscription)
        await internals_of(self).synchronize()

    async def remove_subscription(self, id: str) -> None:  # noqa: A002 - AutoGen's name
        """Remove a subscription, and wait until the other workers know of that."""
        await super().remove_subscription(id)
        await internals_of(self).synchronize()

    async def publish_message(self, message: Any, topic_id: TopicId, **options: Any) -> None:
        """Publish an event, also to agents that have subscribed while this worker was blocked, as in ``input()``."""
        await internals_of(self).catch_up()
        await super().publish_message(message, topic_id, **options)


def _unavailable(text: str) -> ConnectionError:
    """Return the error for a host that is down. A program that waits for its host catches gRPC's class."""
    grpc = sys.modules.get("grpc")
    if grpc is None:  # so no ``except`` names that class, which may not even be installed
        return ConnectionError(text)
    cls: Any = type("HostUnavailableError", (grpc.aio.AioRpcError, ConnectionError), {"__module__": __name__})
    error: ConnectionError = cls(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details=text)
    return error


class _OptionalCoroutine(Coroutine[Any, Any, None]):
    """A coroutine that is created at its first use, so that Python doesn't warn if it is never awaited."""

    def __init__(self, create: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._create = create

    @cached_property
    def _coroutine(self) -> Coroutine[Any, Any, None]:
        return self._create()

    def __await__(self) -> Generator[Any, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


class GrpcWorkerAgentRuntimeHost:
    """A forwarder that takes the arguments of AutoGen's gRPC host.

    It reads the cluster's name and its key from the environment. With a forwarder key there, it can't read or change
    messages, and workers write ``sealed://``. Workers that are connected directly keep working without it.

    Args:
        address: ``HOST:PORT`` to listen on. ``0.0.0.0`` and ``[::]`` stand for all addresses of this machine, but
            without a key, ``0.0.0.0`` leaves out IPv6. Port 0 stands for a free one, which is logged. After
            ``sealed://``, a cluster key is turned into a forwarder key.
        extra_grpc_config: Ignored.

    Raises:
        ConfigError: The address is invalid, or is beyond loopback although there is no key.
    """

    def __init__(self, address: str, extra_grpc_config: Sequence[tuple[str, Any]] | None = None) -> None:
        del extra_grpc_config
        self._address = address
        self._forwarder: Forwarder | None = None
        endpoints = endpoints_to_bind(address)
        config, keys = _host_settings(address)
        is_exposed = not keys and not all(is_loopback(endpoint.host) for endpoint in endpoints)
        if is_exposed and not config.insecure_lan:
            raise ConfigError(
                f"address={quoted(address)} needs a key, because anyone who can connect could call every agent. Write"
                f" 'localhost:{endpoints[0].port}' if all workers run on this machine. Otherwise, {_HOST_KEY_ADVICE}"
            )
        if is_exposed:
            text = "INSECURE: ZMQAGENTS_INSECURE_LAN is set, and whoever can connect to %s can call every agent"
            logger.warning("forwarder-insecure", text, address)
        self._settings = ForwarderSettings(
            bind=tuple(map(str, endpoints)),
            cluster=config.cluster,
            cluster_key=keys.get("cluster_key"),
            other_cluster_key=keys.get("other_cluster_key"),
            insecure_lan=config.insecure_lan,
            zmtp_heartbeat_s=config.zmtp_heartbeat_s,
        )
        # A firewall that protects a host without a key may cover only IPv4.
        self._preferred_bind = tuple(map(str, with_ipv6(endpoints) if keys else endpoints))

    def start(self) -> None:
        """Listen in the running event loop.

        Raises:
            ConfigError: The port is taken, the address is not this machine's, or the user key can't be kept.
            RuntimeError: The host is already started.
        """
        if self._forwarder is not None:
            raise RuntimeError("Host runtime is already started.")
        try:
            self._forwarder = self._listen()
        except ConfigError as error:  # its text is for the forwarder's command line
            if error.__cause__ is None:  # not the socket's error, but that of the user key
                raise
            raise ConfigError(
                f"the host can't listen at address={quoted(self._address)}: {error.__cause__}. Write an address of this"
                " machine, with a free port"
            ) from None
        if self._forwarder.endpoints != self._forwarder.settings.bind:
            logger.info("forwarder-listening", "the host listens at %s", ", ".join(self._forwarder.endpoints))

    def _listen(self) -> Forwarder:
        if self._preferred_bind != self._settings.bind:
            with suppress(ConfigError):  # another program may have the port for IPv6 alone
                return Forwarder(replace(self._settings, bind=self._preferred_bind), keeps_records=True)
        return Forwarder(self._settings, keeps_records=True)

    async def stop(self, grace: float | None = 5) -> None:
        """Stop listening, once the workers have acknowledged that, or after ``grace`` seconds, but two at most.

        Raises:
            RuntimeError: The host is not started.
        """
        forwarder = self._require_started()
        self._forwarder = None
        drain_s = min(max(grace or 0, 0), self._settings.drain_s)
        forwarder.settings = replace(forwarder.settings, drain_s=drain_s)
        await forwarder.stop()

    async def stop_when_signal(self, grace: float | None = 5, signals: Sequence[signal.Signals] = EXIT_SIGNALS) -> None:
        """Stop at the first of these signals. A second one has its usual effect.

        Raises:
            RuntimeError: The host is not started.
        """
        validation.check_signals(signals)
        self._require_started()
        received = asyncio.Event()
        with signals_handled(signals, lambda _: received.set()):
            await received.wait()
            await self.stop(grace)

    def _require_started(self) -> Forwarder:
        if self._forwarder is None:
            raise RuntimeError("Host runtime is not started.")
        return self._forwarder


def _host_settings(address: str) -> tuple[RuntimeConfig, dict[str, str]]:
    """Read a host's settings from the environment, and its keys by setting. Raises ConfigError."""
    keys = keys_from_environment(os.environ)
    if any(map(is_forwarder_key, keys.values())):
        # A member's settings refuse such a key, and without one, they refuse these two.
        return make_config({"cluster_key": None, "broker_url": None, "listen": "loopback"}), keys
    config = make_config({})
    if scheme_of(address) != SEALED:
        return config, keys
    if not keys:
        raise ConfigError(f"address={quoted(address)} needs a key: {_HOST_KEY_ADVICE}")
    # The host shares its environment with workers, and its address too.
    return config, {setting: forwarder_key(key, config.cluster) for setting, key in keys.items()}
