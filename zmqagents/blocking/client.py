"""``BlockingClient``: one background runtime per process, started on first use."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from datetime import tzinfo
from functools import partial
from typing import Any, Self, Unpack

from autogen_core import AgentId, AgentType, InterventionHandler, MessageSerializer, TopicId
from opentelemetry.trace import TracerProvider

from zmqagents._platform.forking import after_fork
from zmqagents.blocking.conversations import BlockingConversation
from zmqagents.blocking.handles import BlockingJob, BlockingStream
from zmqagents.blocking.runtime_thread import CLOSED, RuntimeThread
from zmqagents.config import Settings, make_config, new_instance_id
from zmqagents.conversations.client.conversation import Conversation
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.runtime.api.client import DeadLetter, Reminder, ZmqAgentRuntime
from zmqagents.runtime.api.jobs import SubmitOptions, takes_submit_options
from zmqagents.runtime.api.monitoring import SubscriptionInfo
from zmqagents.runtime.api.users import User

_PER_PROCESS: Settings = {"port": 0, "gossip_port": 0, "advertise": (), "metrics": None}
"""Settings that are not read from the environment, because the processes of a web server share it."""


class BlockingClient:
    """Calls agents from code without an event loop, such as Django, Flask, Streamlit or a script.

    Create one and share it between threads. It joins the cluster on first use, separately in each process, so it may
    be created before a fork. It is closed when the process exits.

    It ignores the environment variables for ``port``, ``gossip_port``, ``advertise`` and ``metrics``, because all
    processes of a web server share them.

    After a fork, as with ``gunicorn --preload``, a stream that was already open raises ForkedProcessError in the child.
    The client's conversations lack ``stream`` and ``turns``.

    Args:
        serializers: Replaces ``ZmqAgentRuntime.add_message_serializer``.
        exceptions: Exception classes that keep their class when a remote handler raises them.
        intervention_handlers: As for ``ZmqAgentRuntime``.
        tracer_provider: As for ``ZmqAgentRuntime``.
        on_dead_letter: Called, in the client's thread, for each event that could not be delivered.
        **settings: The settings of ``ZmqAgentRuntime``, except that ``instance_id`` is only a prefix.

    Raises:
        ConfigError: A setting is invalid.
    """

    def __init__(
        self,
        *,
        serializers: Sequence[MessageSerializer[Any]] = (),
        exceptions: Iterable[type[BaseException]] = (),
        intervention_handlers: Sequence[InterventionHandler] | None = None,
        tracer_provider: TracerProvider | None = None,
        on_dead_letter: Callable[[DeadLetter], None] | None = None,
        **settings: Unpack[Settings],
    ) -> None:
        settings = {**_PER_PROCESS, **settings}
        self._prefix = make_config(settings).instance_id
        self._serializers = serializers
        self._factory = partial(
            ZmqAgentRuntime,
            exceptions=list(exceptions) if isinstance(exceptions, Iterator) else exceptions,
            intervention_handlers=intervention_handlers,
            tracer_provider=tracer_provider,
            on_dead_letter=on_dead_letter,
            **settings,
        )
        self._new_runtime()  # reports invalid arguments here, not in the first request
        self._closed = False
        self._reset()
        _clients.add(self)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._thread: RuntimeThread | None = None
        self._finalizer: weakref.finalize[[], BlockingClient] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(
        self,
        message: Any,
        recipient: AgentId,
        *,
        sender: AgentId | None = None,
        message_id: str | None = None,
        timeout_s: float | None = None,
        user: User | str | None = None,
    ) -> Any:
        """Call an agent and return its response. Ctrl-C cancels the call.

        Args:
            message: The message for the agent's handler.
            recipient: The agent to call.
            sender: The agent to name as the sender.
            message_id: An id to reuse in retries, so that a persisted agent applies the call once.
            timeout_s: The call's deadline; by default the setting ``call_timeout_s``.
            user: Whom the handler works for.

        Raises:
            Exception: The same as ``ZmqAgentRuntime.send_message``: the handler's exception, or a delivery error.
        """
        return self._run(
            lambda runtime: runtime.send_message(
                message, recipient, sender=sender, message_id=message_id, timeout_s=timeout_s, user=user
            )
        )

    def stream(
        self,
        message: Any,
        recipient: AgentId,
        *,
        sender: AgentId | None = None,
        message_id: str | None = None,
        timeout_s: float | None = None,
        user: User | str | None = None,
    ) -> BlockingStream:
        """Call an agent that responds in parts.

        Args:
            message: The message for the agent's handler.
            recipient: The agent to call.
            sender: The agent to name as the sender.
            message_id: An id to reuse in retries, so that a persisted agent applies the call once.
            timeout_s: The call's deadline; by default the setting ``call_timeout_s``.
            user: Whom the handler works for.

        Returns:
            The stream of parts. The call starts when it is entered or read.
        """
        return BlockingStream(
            self._connect,
            lambda runtime: runtime.stream(
                message, recipient, sender=sender, message_id=message_id, timeout_s=timeout_s, user=user
            ),
        )

    def ask_all(
        self,
        message: Any,
        topic: TopicId,
        *,
        sender: AgentId | None = None,
        timeout_s: float | None = None,
        user: User | str | None = None,
    ) -> dict[AgentId, Any]:
        """Call all subscribers of a topic at once, as ``ZmqAgentRuntime.ask_all`` does. Ctrl-C cancels the calls.

        Args:
            message: The message for the agents' handlers.
            topic: The topic whose subscribers are called.
            sender: The agent to name as the sender. It is not called.
            timeout_s: The deadline of all calls; by default the setting ``call_timeout_s``.
            user: Whom the handlers work for.

        Returns:
            Each subscriber's response or exception. One whose host is absent has an ``UndeliverableException``.
        """
        return self._run(lambda runtime: runtime.ask_all(message, topic, sender=sender, timeout_s=timeout_s, user=user))

    def publish(
        self,
        message: Any,
        topic_id: TopicId,
        *,
        sender: AgentId | None = None,
        message_id: str | None = None,
        durable: bool = False,
    ) -> None:
        """Publish an event, as ``ZmqAgentRuntime.publish_message`` does.

        Args:
            message: The event.
            topic_id: The topic whose subscribers receive it.
            sender: The agent to name as the sender.
            message_id: The event's id. With ``durable``, a repeated id is recognised as a duplicate.
            durable: Whether to store the event before returning.

        Raises:
            BackpressureError: A subscriber's process accepted nothing for ``send_timeout_s``.
            StateError: A durable event could not be stored.
        """
        self._run(
            lambda runtime: runtime.publish_message(
                message, topic_id, sender=sender, message_id=message_id, durable=durable
            )
        )

    @takes_submit_options
    def submit(
        self,
        message: Any,
        recipient: AgentId,
        *,
        job_id: str | None = None,
        sender: AgentId | None = None,
        in_s: float = 0.0,
        user: User | str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> BlockingJob:
        """Store a call as a job, as ``ZmqAgentRuntime.submit`` does.

        Args:
            message: The message for the agent's handler.
            recipient: The agent that runs the job.
            job_id: Identifies the job within its agent, so that repeating ``submit`` is harmless. Random by default.
            sender: The agent to name as the sender.
            in_s: The delay before the first attempt.
            user: Whom the handler works for.
            **options: The options of every job, such as ``retry``; see ``SubmitOptions``.

        Returns:
            A handle to the stored job.

        Raises:
            JobConflictError: The agent has a job with this id and another message.
            StateError: The agent's hosts have no store, or the store failed.
        """
        job = self._run(
            lambda runtime: runtime.submit(
                message, recipient, job_id=job_id, sender=sender, in_s=in_s, user=user, **options
            )
        )
        return BlockingJob(self._connect, job)

    def job(self, agent: AgentId, job_id: str) -> BlockingJob:
        """Return a handle to a job that any process has submitted."""
        return BlockingJob(self._connect, self._connect().runtime.job(agent, job_id))

    def jobs(
        self, agent: AgentId, *, state: str | Collection[str] | None = None, after: str | None = None
    ) -> Iterator[BlockingJob]:
        """Iterate over the agent's stored jobs, newest first, as ``ZmqAgentRuntime.jobs`` does.

        Args:
            agent: The agent whose jobs are listed.
            state: Only jobs in this state, or in one of these.
            after: The ``cursor`` of a job from an earlier listing, to continue with the next older one.
        """
        thread = self._connect()
        for job in thread.iterate(thread.runtime.jobs(agent, state=state, after=after)):
            yield BlockingJob(self._connect, job)

    def remind(
        self,
        agent: AgentId,
        message: Any,
        *,
        in_s: float = 0.0,
        every_s: float | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        name: str | None = None,
    ) -> str:
        """Send a message to the agent later, or periodically, as ``ZmqAgentRuntime.remind`` does.

        Args:
            agent: The recipient. The hosts of its type need a store.
            message: The message for the agent's handler.
            in_s: The delay before the first delivery.
            every_s: The period, if the reminder repeats.
            cron: A schedule such as ``"0 2 * * *"``, in place of ``in_s`` and ``every_s``.
            timezone: The IANA time zone of ``cron``. The default is UTC.
            name: Replaces the agent's reminder of this name.

        Returns:
            The reminder's name.

        Raises:
            StateError: There is no store, or it failed.
        """
        return self._run(
            lambda runtime: runtime.remind(
                agent, message, in_s=in_s, every_s=every_s, cron=cron, timezone=timezone, name=name
            )
        )

    def cancel_reminder(self, agent: AgentId, name: str) -> bool:
        """Cancel a reminder of the agent, and return whether it existed."""
        return self._run(lambda runtime: runtime.cancel_reminder(agent, name))

    def reminders(self, agent: AgentId) -> list[Reminder]:
        """Return the agent's pending reminders, by name."""
        return self._run(lambda runtime: runtime.reminders(agent))

    def conversation(self, name: str, id: str) -> BlockingConversation:  # noqa: A002
        """Return a conversation with a hosted agent, as ``zmqagents.conversations.Conversation`` does.

        Args:
            name: The name under which the agent is hosted.
            id: Names the conversation, for example after its user.
        """
        return BlockingConversation(self._connect, Conversation(self._connect().runtime, name, id))

    def wait_for_agents(self, agent_type: str | AgentType, /, count: int = 1, timeout_s: float = 30.0) -> None:
        """Wait until ``count`` processes host the agent type.

        Raises:
            TimeoutError: There are fewer after ``timeout_s``.
        """
        self._run(lambda runtime: runtime.wait_for_agents(agent_type, count, timeout_s))

    def subscriptions(self) -> list[SubscriptionInfo]:
        """Return the cluster's subscriptions, as ``ZmqAgentRuntime.subscriptions`` does."""
        return self._run(lambda runtime: runtime.subscriptions())

    def active_agents(self, agent_type: str | AgentType, /, *, timeout_s: float = 10.0) -> list[AgentId]:
        """Return the agents of a type that are in the memory of any process, as ``ZmqAgentRuntime.active_agents`` does.

        Args:
            agent_type: The agent type.
            timeout_s: How long to wait for its hosts.

        Raises:
            UnsupportedError: A host runs C#.
            CallTimeoutError: A host doesn't respond.
            PeerLost: A host was lost meanwhile.
            UndeliverableException: A host has left meanwhile.
        """
        return self._run(lambda runtime: runtime.active_agents(agent_type, timeout_s=timeout_s))

    def close(self) -> None:
        """Deliver published events and leave the cluster. Unfinished and later calls raise RuntimeError."""
        with self._lock:
            self._closed = True
        if self._thread is not None:
            self._thread.close()

    def _run[T](self, work: Callable[[ZmqAgentRuntime], Awaitable[T]]) -> T:
        thread = self._connect()
        return thread.run(partial(work, thread.runtime))

    def _connect(self) -> RuntimeThread:
        with self._lock:
            if self._closed:
                raise RuntimeNotStartedError(CLOSED)
            if self._thread is None or self._thread.has_failed:
                if self._finalizer is not None:
                    self._finalizer.detach()
                self._thread = RuntimeThread(self._new_runtime())
                self._finalizer = weakref.finalize(self, self._thread.request_close)
            return self._thread

    def _new_runtime(self) -> ZmqAgentRuntime:
        runtime = self._factory(instance_id=self._prefix and f"{self._prefix}-{new_instance_id()}")
        runtime.add_message_serializer(self._serializers)
        return runtime


_clients: weakref.WeakSet[BlockingClient] = weakref.WeakSet()


def _reset_in_child() -> None:
    for client in _clients:
        client._reset()  # noqa: SLF001


after_fork(_reset_in_child)
