"""Exceptions as ERROR frames and back (SPEC.md section 8.3), and the exceptions that calls end with.

A remote exception is raised under its own class only if that is registered: Python's own, AutoGen's, and those that the
user adds. Its name on the wire is only a key of this table; it never causes an import.
"""

from __future__ import annotations

import asyncio
import base64
import builtins
import inspect
import json
import sys
import traceback
from collections.abc import Iterable
from itertools import chain
from types import ModuleType
from typing import Any

import autogen_core.exceptions
from autogen_core.exceptions import MessageDroppedException, UndeliverableException

from zmqagents import errors
from zmqagents._text import printable, traceback_of
from zmqagents.errors import CallTimeoutError, ConfigError, PeerLost, RemoteCallError, SerializationError
from zmqagents.protocol.wire.frames import Error, ErrorCode

MAX_TEXT_CHARS = 4_000  # of the text in the ERROR frame; the detail's args hold all of it
MAX_TRACEBACK_CHARS = 64_000  # the last ones, where the error is: a deep recursion prints a thousand frames
MAX_DETAIL_BYTES = 1 << 20  # errors are for reading; data belongs in messages

_BYTES_OF_CHAR = 12  # the most that JSON needs: a pair of escaped surrogates
_BASE64 = "base64"  # SPEC.md section 8.3: the key of an object that represents bytes

_TOOLS = "autogen_core.tool_agent."
"""The common beginning of the names of exceptions from AutoGen's tool agents."""

_STEERING = (KeyboardInterrupt, SystemExit, GeneratorExit, StopIteration, StopAsyncIteration, asyncio.CancelledError)
"""These control a program rather than report an error: raised here, they would silently end the caller's process, event
loop or task. They arrive as RemoteCallError."""

_MAX_NESTING = 64  # of arguments and attributes; printing or pickling deeper ones may exhaust the stack
_MAX_COLUMN = 10_000  # of a SyntaxError: Python prints as many carets
_SYNTAX_FIELDS = 6  # of a SyntaxError's second argument; Python 3.14 compiles a seventh

_CANCELLED = "the handler, or something that it awaited, was cancelled, and not by its caller"


class AgentNotFound(UndeliverableException, LookupError):  # noqa: N818 - a kind of AutoGen's UndeliverableException
    """No process hosts the agent's type. A LookupError, too, as AutoGen's own runtime raises."""

    __module__ = "zmqagents.runtime.autogen.exceptions"  # part of its name on the wire, and in stored outcomes


class ExceptionRegistry:
    """The exception classes that cross between processes."""

    def __init__(self, classes: Iterable[type[BaseException]] = ()) -> None:
        self._classes: dict[str, type[BaseException]] = {}
        self._knows_tools = False
        for source in (builtins, autogen_core.exceptions, errors):
            self._add_all_of(source)
        self.add(asyncio.TimeoutError)
        for cls in classes:
            self.add(cls)

    def add(self, cls: type[BaseException]) -> None:
        """Let ``cls`` cross. Raises ConfigError if it isn't an exception class, or would end its reader."""
        given: object = cls
        if not isinstance(given, type) or not issubclass(given, BaseException) or issubclass(given, _STEERING):
            never = ", ".join(steering.__name__ for steering in _STEERING)
            raise ConfigError(f"{cls!r:.200} can't cross to other processes: write exception classes, but not {never}")
        self._classes[_name_of(cls)] = cls

    def _add_all_of(self, module: ModuleType) -> None:
        for value in vars(module).values():
            if isinstance(value, type) and issubclass(value, BaseException) and not issubclass(value, _STEERING):
                self.add(value)

    def _add_tools(self) -> None:
        """Called when the first one arrives: they bring AutoGen's tools and an HTTP client, 6 MiB and 0.1 s."""
        import autogen_core.tool_agent  # noqa: PLC0415 - as the docstring says

        self._knows_tools = True
        self._add_all_of(autogen_core.tool_agent)

    def encode(self, call_id: int, code: ErrorCode, error: BaseException, max_bytes: int = MAX_DETAIL_BYTES) -> Error:
        """The ERROR frame for ``error``, with a payload of at most ``max_bytes``. Never raises."""
        try:
            payload = _fitting(_detail_of(error), min(max_bytes, MAX_DETAIL_BYTES))
        except Exception:  # noqa: BLE001 - a user's exception may do anything here; the call must still end
            payload = b""
        text = wire_text(error) or (_CANCELLED if isinstance(error, asyncio.CancelledError) else "")
        return Error(call_id, code, wire_text(_name_of(type(error))), text, payload)

    def decode(self, frame: Error, peer: str) -> BaseException:
        """The exception to raise for an ERROR frame from ``peer``."""
        detail = _read_detail(frame.payload)
        trace = detail.get("traceback")
        remote_traceback = printable(trace, lines=True) if isinstance(trace, str) else None
        error = self._rebuild(frame, detail)
        if error is None:
            name, text = printable(frame.exception), printable(frame.text, lines=True)
            error = RemoteCallError(name, text, remote_traceback=remote_traceback, peer=peer)
        notes = detail.get("notes")
        for note in notes if isinstance(notes, list) else ():
            if isinstance(note, str):
                _add_note(error, note)
        if remote_traceback:
            _attach(error, f"Remote traceback, on {peer}:\n{remote_traceback}")
        return error

    def _rebuild(self, frame: Error, detail: dict[str, Any]) -> BaseException | None:
        if frame.exception.startswith(_TOOLS) and not self._knows_tools:
            self._add_tools()
        cls = self._classes.get(frame.exception)
        if cls is None:
            return None
        args, attributes = detail.get("args"), detail.get("attributes")
        values = [_from_json(value) for value in args] if isinstance(args, list) and _is_shallow(args) else [frame.text]
        try:
            # Not cls(*values): the constructor may take other arguments than ``args`` holds. Python's own classes take
            # exactly those, and some of them (OSError, UnicodeError, SyntaxError) have no text without their __init__.
            error: BaseException = cls.__new__(cls, *values)
            builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
            builtin.__init__(error, *values)  # type: ignore[misc]  # ``error`` is one of it
            _check_figures(error, values)
            if isinstance(attributes, dict) and _is_shallow(attributes):
                vars(error).update({name: value for name, value in attributes.items() if _is_free(cls, name)})
            repr(error)
            traceback.format_exception_only(cls, error)
        except Exception:  # noqa: BLE001 - a class may refuse in any way; then RemoteCallError takes its place
            return None
        return error


def _check_figures(error: BaseException, values: list[Any]) -> None:
    """Raises ValueError for numbers that would make Python crash when it formats the exception.

    It reads memory at the positions of a UnicodeError, even if they are outside of its object.
    """
    if isinstance(error, (UnicodeDecodeError, UnicodeEncodeError, UnicodeTranslateError)):
        subject, start, end = values[-4:-1]
        if not 0 <= start <= end <= len(subject):
            raise ValueError("positions outside the object")
    elif isinstance(error, SyntaxError) and len(values) > 1:
        columns = [column for column in (error.offset, getattr(error, "end_offset", None)) if column is not None]
        if len(values[1]) > _SYNTAX_FIELDS or not all(-1 <= column <= _MAX_COLUMN for column in columns):
            raise ValueError("no place in a text")


def _is_free(cls: type[BaseException], name: str) -> bool:
    """Whether an instance may have an attribute of this name.

    Not if the class computes it or stores it elsewhere: copying a UnicodeError would overwrite its ``start``.
    """
    return not name.startswith("__") and not hasattr(inspect.getattr_static(cls, name, None), "__get__")


def _is_shallow(value: Any, levels: int = _MAX_NESTING) -> bool:
    """Whether JSON arrays and objects are nested at most this deep."""
    if not isinstance(value, (list, dict)):
        return True
    items = value.values() if isinstance(value, dict) else value
    return levels > 0 and all(_is_shallow(item, levels - 1) for item in items)


def undeliverable(text: str, agent: str, peer: str) -> UndeliverableException:
    """The agent is not there, as ``text`` explains; the call has certainly not run."""
    return UndeliverableException(f"{agent} could not be reached: {peer} does not host it. {printable(text)}".rstrip())


def peer_lost(agent: str, peer: str) -> PeerLost:
    """The target's process went away."""
    return PeerLost(
        f"the process {peer} went away while it was handling a call to {agent}: whether the handler ran is unknown."
        " Send again if that does no harm.",
        peer=peer,
    )


def cancelled_itself(error: asyncio.CancelledError) -> RemoteCallError:
    """For a caller in the same process who has cancelled nothing; the same as from another process."""
    return RemoteCallError(_name_of(type(error)), str(error) or _CANCELLED)


def timed_out(agent: str, timeout_s: float) -> CallTimeoutError:
    """The call's deadline passed."""
    return CallTimeoutError(f"{agent} did not answer within {timeout_s:g} s; its handler has been told to stop")


def from_wire(registry: ExceptionRegistry, frame: Error, agent: str, peer: str) -> BaseException:
    """The exception that ends a call to ``agent``."""
    if frame.code == ErrorCode.UNDELIVERABLE:
        return undeliverable(frame.text, agent, peer)
    if frame.code == ErrorCode.CANCELLED:
        return peer_lost(agent, peer)  # a caller who has cancelled the call doesn't wait for this
    if frame.code == ErrorCode.DEADLINE:
        return CallTimeoutError(
            f"{agent} was reached after the call's deadline; its handler was not started", peer=peer
        )
    text = printable(frame.text, lines=True)
    if frame.code == ErrorCode.DROPPED:
        return MessageDroppedException(*([text] if text else []))
    if frame.code in (ErrorCode.UNREADABLE, ErrorCode.UNSERIALIZABLE):
        return SerializationError(f"{text} (on {peer})")
    return registry.decode(frame, peer)


def _name_of(cls: type[BaseException]) -> str:
    """The name on the wire. Python's own exceptions have no module there, so that other languages can use them."""
    return cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"


def wire_text(subject: object) -> str:
    """The text, or that of an exception, as an ERROR frame may hold it."""
    try:
        text = str(subject)
    except Exception as failure:  # noqa: BLE001 - a user's __str__ may raise anything; the call must still end
        text = f"(its text could not be made: {type(failure).__name__})"
    return text[:MAX_TEXT_CHARS].encode("utf-8", "backslashreplace").decode()


def _detail_of(error: BaseException) -> dict[str, Any]:
    detail: dict[str, Any] = {"traceback": traceback_of(error)[-MAX_TRACEBACK_CHARS:]}
    args = [_to_json(argument) for argument in _args_of(error)]
    if all(map(_is_json, args)):
        detail["args"] = args
    attributes = {name: value for name, value in vars(error).items() if not name.startswith("__")}
    detail["attributes"] = {name: value for name, value in attributes.items() if _is_json(value)}
    notes = [str(note) for note in getattr(error, "__notes__", ())]
    detail["notes"] = notes if _is_json(notes) else []
    return detail


def _args_of(error: BaseException) -> tuple[Any, ...]:
    """The constructor's arguments. OSError keeps file names outside of ``args``, and only pickling reveals them."""
    args: Any = OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args
    return tuple(args)


def _to_json(value: Any) -> Any:
    if not isinstance(value, bytes) or len(value) > MAX_DETAIL_BYTES:
        return value
    return {_BASE64: base64.b64encode(value).decode()}


def _from_json(value: Any) -> Any:
    if not isinstance(value, dict) or list(value) != [_BASE64]:
        return value
    try:
        return base64.b64decode(value[_BASE64], validate=True)
    except (TypeError, ValueError):
        return value


def _is_json(value: Any) -> bool:
    """Whether the value can be written as JSON, and is not too large anyway."""
    try:
        if _room_left(value, MAX_DETAIL_BYTES) < 0:
            return False
        json.dumps(value)
    except (TypeError, ValueError, RecursionError):
        return False
    return True


def _room_left(value: Any, room: int) -> int:
    """``room`` minus a lower bound of the value's size as JSON; negative if it can't fit."""
    if isinstance(value, (str, bytes)):
        return room - len(value)
    if not isinstance(value, (list, tuple, dict)):
        return room - 1
    room -= len(value)  # as many commas or brackets
    for item in chain.from_iterable(value.items()) if isinstance(value, dict) else value:
        if room < 0:
            break
        room = _room_left(item, room)
    return room


def _fitting(detail: dict[str, Any], max_bytes: int) -> bytes:
    """The detail as JSON, shortened to fit; the end of the traceback is dropped last."""
    for name in ("notes", "attributes", "args"):
        payload = json.dumps(detail).encode()
        if len(payload) <= max_bytes:
            return payload
        detail.pop(name, None)
    detail["traceback"] = detail["traceback"][-max(max_bytes // _BYTES_OF_CHAR - 2, 1) :]
    payload = json.dumps(detail).encode()
    return payload if len(payload) <= max_bytes else b""


def _read_detail(payload: bytes) -> dict[str, Any]:
    try:
        detail = json.loads(payload) if 0 < len(payload) <= MAX_DETAIL_BYTES else {}
    except (ValueError, RecursionError):
        return {}
    return detail if isinstance(detail, dict) else {}


class RemoteTraceback(Exception):  # noqa: N818 - not an error of its own: the cause of one
    """Where the exception was raised in the other process. It is the ``__cause__`` of the exception raised here."""


def _attach(error: BaseException, text: str) -> None:
    """Attach it as a note to our own exceptions, and as the cause to all others, whose text and notes don't change."""
    if isinstance(error, RemoteCallError):
        _add_note(error, text)
    else:
        error.__cause__ = RemoteTraceback("\n" + text)


def _add_note(error: BaseException, note: str) -> None:
    """As ``BaseException.add_note``, which Python has since 3.11."""
    if sys.version_info >= (3, 11):
        error.add_note(note)
    else:
        vars(error)["__notes__"] = [*getattr(error, "__notes__", ()), note]
