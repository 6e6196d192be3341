"""The blocking counterparts of ``Conversation`` and ``SubmittedTurn``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from datetime import datetime
from typing import Any, Literal, Unpack

from zmqagents.blocking.runtime_thread import RuntimeThread
from zmqagents.conversations.client.conversation import Conversation, SubmittedTurn
from zmqagents.conversations.client.labels import Labels
from zmqagents.conversations.messages import File, HistoryEntry, InputRequest, TurnResponse
from zmqagents.runtime.api.jobs import JobPart, JobStatus, SubmitOptions, takes_submit_options
from zmqagents.runtime.api.users import User


class BlockingConversation:
    """A ``Conversation`` with blocking methods, from ``BlockingClient.conversation``."""

    def __init__(self, connect: Callable[[], RuntimeThread], conversation: Conversation) -> None:
        self._connect = connect
        self.name: str = conversation.name
        self.id: str = conversation.id

    def __repr__(self) -> str:
        return f"BlockingConversation({self.name!r}, {self.id!r})"

    def send(
        self,
        text: str = "",
        *,
        files: Iterable[File] = (),
        data: Any = None,
        answers: Mapping[str, Any] | None = None,
        context: Mapping[str, Any] | None = None,
        replaces: str | None = None,
        through: str | None = None,
        force: bool = False,
        notice: bool = False,
        turn_id: str | None = None,
        timeout_s: float | None = None,
        user: User | str | None = None,
    ) -> TurnResponse:
        """Take a turn as a call, as ``Conversation.send`` does. Ctrl-C cancels it."""
        return self._run(
            lambda chat: chat.send(
                text,
                files=files,
                data=data,
                answers=answers,
                context=context,
                replaces=replaces,
                through=through,
                force=force,
                notice=notice,
                turn_id=turn_id,
                timeout_s=timeout_s,
                user=user,
            )
        )

    @takes_submit_options
    def submit(
        self,
        text: str = "",
        *,
        files: Iterable[File] = (),
        data: Any = None,
        answers: Mapping[str, Any] | None = None,
        context: Mapping[str, Any] | None = None,
        replaces: str | None = None,
        through: str | None = None,
        force: bool = False,
        notice: bool = False,
        turn_id: str | None = None,
        user: User | str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> BlockingTurn:
        """Run a turn as a job, as ``Conversation.submit`` does."""
        turn = self._run(
            lambda chat: chat.submit(
                text,
                files=files,
                data=data,
                answers=answers,
                context=context,
                replaces=replaces,
                through=through,
                force=force,
                notice=notice,
                turn_id=turn_id,
                user=user,
                **options,
            )
        )
        return BlockingTurn(self._connect, turn)

    @takes_submit_options
    def answer(
        self,
        answers: Mapping[str, Any],
        *,
        turn_id: str | None = None,
        user: User | str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> BlockingTurn:
        """Submit the answers to all open requests, as ``Conversation.answer`` does."""
        turn = self._run(lambda chat: chat.answer(answers, turn_id=turn_id, user=user, **options))
        return BlockingTurn(self._connect, turn)

    def dismiss(self, *, keep: bool | None = None, turn_id: str | None = None) -> bool:
        """Drop the open requests, as ``Conversation.dismiss`` does. Returns False if none was open."""
        return self._run(lambda chat: chat.dismiss(keep=keep, turn_id=turn_id))

    def reset(self, *, timeout_s: float | None = None) -> bool:
        """Make the agent start afresh, as ``Conversation.reset`` does. Returns False for an unknown conversation."""
        return self._run(lambda chat: chat.reset(timeout_s=timeout_s))

    def import_messages(self, messages: list[Any] | Mapping[str, Any], *, time: datetime | None = None) -> bool:
        """Begin with a chat from elsewhere, as ``Conversation.import_messages`` does. Returns False for a repeat."""
        return self._run(lambda chat: chat.import_messages(messages, time=time))

    def export_messages(self) -> list[Any]:
        """Return the framework's messages that the agent remembers, as ``Conversation.export_messages`` does."""
        return self._run(lambda chat: chat.export_messages())

    def history(self, last: int | None = None, *, before: str | None = None) -> list[HistoryEntry]:
        """Return the input and the response of the ``last`` finished turns, as ``Conversation.history`` does."""
        return self._run(lambda chat: chat.history(last, before=before))

    def pending(self) -> list[InputRequest]:
        """Return the requests that wait for an answer."""
        return self._run(Conversation.pending)

    def shared_state(self) -> dict[str, Any]:
        """Return the values of the host's ``shared_state``."""
        return self._run(Conversation.shared_state)

    def turn(self, turn_id: str) -> BlockingTurn:
        """Return a handle to a turn that any process has submitted."""
        return BlockingTurn(self._connect, Conversation(self._connect().runtime, self.name, self.id).turn(turn_id))

    def active_turn(self) -> BlockingTurn | None:
        """Return the oldest submitted turn that is unfinished, if there is one."""
        turn = self._run(Conversation.active_turn)
        return None if turn is None else BlockingTurn(self._connect, turn)

    def update(self, *, title: str | None = None, metadata: Mapping[str, Any] | None = None) -> bool:
        """Set the title or the metadata, as ``Conversation.update`` does. Returns False if it doesn't exist."""
        return self._run(lambda chat: chat.update(title=title, metadata=metadata))

    def labels(self) -> Labels:
        """Return the title and the metadata that ``update`` has set."""
        return self._run(Conversation.labels)

    def changes(self) -> Generator[None]:
        """Yield at once, and then after each stored change, as ``Conversation.changes`` does."""
        thread = self._connect()
        changes = Conversation(thread.runtime, self.name, self.id).changes()
        yield from thread.iterate(changes, batch_size=1)  # so that a slow reader gets the missed changes as one

    def delete(self) -> None:
        """Delete the conversation, with its history and its turns."""
        self._run(Conversation.delete)

    def _run[T](self, method: Callable[[Conversation], Awaitable[T]]) -> T:
        thread = self._connect()
        return thread.run(lambda: method(Conversation(thread.runtime, self.name, self.id)))


class BlockingTurn:
    """A ``SubmittedTurn`` with blocking methods."""

    def __init__(self, connect: Callable[[], RuntimeThread], turn: SubmittedTurn) -> None:
        self._connect = connect
        self._conversation = turn.conversation.name, turn.conversation.id
        self.id: str = turn.id

    def __repr__(self) -> str:
        return f"BlockingTurn({self._conversation!r}, {self.id!r})"

    def parts(self, after: int = 0) -> Generator[JobPart]:
        """Iterate over the parts, from the one after number ``after``, as ``SubmittedTurn.parts`` does."""
        thread = self._connect()
        yield from thread.iterate(self._turn(thread).parts(after))

    def result(self, timeout_s: float | None = None) -> TurnResponse:
        """Wait for the turn to finish, and return its response. Neither a timeout nor Ctrl-C cancels the turn."""
        return self._run(lambda turn: turn.result(timeout_s))

    def status(self) -> JobStatus:
        """Return the job's state, attempts and last error."""
        return self._run(SubmittedTurn.status)

    def cancel(self, *, keep: bool | None = None) -> bool:
        """Cancel the turn, and keep it or roll it back, as ``SubmittedTurn.cancel`` does."""
        return self._run(lambda turn: turn.cancel(keep=keep))

    def retry(self, *, force: bool = False) -> bool:
        """Queue a failed or cancelled turn again. Returns False if it is in any other state."""
        return self._run(lambda turn: turn.retry(force=force))

    def resume(self, *, changed: Literal["keep", "run"] | None = None) -> bool:
        """Continue a failed turn, as ``SubmittedTurn.resume`` does. Returns False if it has not failed."""
        return self._run(lambda turn: turn.resume(changed=changed))

    def _turn(self, thread: RuntimeThread) -> SubmittedTurn:
        return Conversation(thread.runtime, *self._conversation).turn(self.id)

    def _run[T](self, method: Callable[[SubmittedTurn], Awaitable[T]]) -> T:
        thread = self._connect()
        return thread.run(lambda: method(self._turn(thread)))
