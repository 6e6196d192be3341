"""Authenticates by a file of tokens, and follows its changes.

The file may be read while it is being written, and then looks like one from which lines were deleted. So a change
counts once the file has stopped changing, and only the requests whose tokens it affects wait for that. A writer may
also stall, or run out of space. So a last line that may have been cut off is invalid.

A token is valid only while the file has it in a valid line, as in OpenSSH's ``authorized_keys``. Keeping the earlier
tokens of a broken or missing file would keep one that its editor meant to revoke.

Requests do the reading. A task or a watcher would need a life cycle, which an ``authenticate`` function doesn't have.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import threading
import time
from collections import defaultdict
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from starlette.requests import Request

from zmqagents._logging import Log
from zmqagents._secret_files import FileTooLargeError, credential_lines, explain, read_bytes
from zmqagents._secrets import masked
from zmqagents.errors import ConfigError
from zmqagents.http.access import IS_REVOKED
from zmqagents.http.token_lines import MIN_TOKEN_CHARS, users_by_token
from zmqagents.runtime.api.users import User

logger = Log()

POLL_S = 0.5  # how long one read serves
SETTLE_S = 2.0  # a file that is unchanged for so long is complete
MAX_POLLS = 20  # for which one request waits
MAX_PROBLEMS = 5  # in one error; in a file of the wrong kind, each line has one

_FORM = (
    f"Write each line as USER TOKEN or USER TOKEN groups=ONE,OTHER, with a unique token of {MIN_TOKEN_CHARS} or more"
    " ASCII characters, such as what `openssl rand -hex 16` prints"
)
_FAULTS_OF_THE_FILE = (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError, FileTooLargeError)


class _Tokens(NamedTuple):
    """One version of the file."""

    users: dict[bytes, User | str]
    """The users by the token's digest, so that the duration of a lookup reveals nothing about a token."""
    lines: frozenset[str]
    """Its lines; if it is empty or may be cut off, those of the last whole version."""
    is_terminated: bool
    """Whether the last of those lines has a line break."""


class TokenFile:
    """An ``authenticate`` function for ``Authorization: Bearer TOKEN``.

    Changes of the file take effect within seconds, and deleting a token also ends its streams. If a line becomes
    invalid, it admits nobody, an error is logged, and the other lines apply. An empty, deleted or forbidden file admits
    nobody. A pipe is read once.

    Args:
        path: A file with one ``USER TOKEN`` or ``USER TOKEN groups=ONE,OTHER`` per line. It may also have blank lines,
            and comment lines, which start with ``#``. A token has 16 or more ASCII characters.

    Raises:
        ConfigError: The file is unreadable, has no token, or has an invalid line. The message names the line.

    Note:
        A change counts once the file is unchanged for 2 seconds, so a slow script should write a new file and rename
        it. A changed last line that has lost its line break is invalid, since it may be cut off. A file that is mounted
        into a container doesn't follow a rename: mount its directory.

        While a read fails for another reason, such as a lack of file descriptors, the earlier tokens stay valid.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._label = f"the token file {masked(os.fspath(path))}"
        self._path = Path(path).absolute()  # not resolved: Kubernetes updates a secret by replacing a link
        try:
            content = read_bytes(self._path)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{self._label} can't be read: {explain(error)}") from None
        self._settled, problems = _parse(content, _Tokens({}, frozenset(), is_terminated=False))
        if problems:
            raise ConfigError(f"{self._label}, {_describe(problems)}")
        if not self._settled.users:
            raise ConfigError(f"{self._label} has no token: write one USER TOKEN per line")
        self._latest = self._settled
        """The latest version, which replaces ``_settled`` once the file has stopped changing."""
        self._is_pipe = not self._path.is_file()
        self._seen: bytes | str = _digest(content)
        """The digest of the last read, or why that has failed."""
        self._read_s = self._changed_s = time.monotonic()
        self._lock = threading.Lock()
        self._reading: Future[None] | None = None

    async def __call__(self, request: Request) -> User | str | None:
        """Return the user of the request's token, if it has one: its id, or a ``User`` if its line names groups."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            return None
        digest = _digest(token.strip().encode())
        user = await self._user_of(digest)

        async def is_revoked() -> bool:
            current = await self._user_of(digest)
            return current is None or str(current) != str(user)

        if user is not None:  # else a function that wraps this one may admit the request in another way
            request.scope[IS_REVOKED] = is_revoked
        return user

    async def _user_of(self, digest: bytes) -> User | str | None:
        for _ in range(MAX_POLLS):
            if self._is_stale():
                await asyncio.wrap_future(self._shared_read())
            user = self._latest.users.get(digest)
            if user == self._settled.users.get(digest):
                return user
            await asyncio.sleep(POLL_S)
        self._settled = self._latest  # a file that never stops changing must still revoke tokens
        return self._settled.users.get(digest)

    def _is_stale(self) -> bool:
        return not self._is_pipe and time.monotonic() - self._read_s >= POLL_S

    def _shared_read(self) -> Future[None]:
        """Return the read that is running, or begin one.

        It has a thread of its own, because every request and stream waits for it, and tools or photos may fill a pool.
        """
        if self._reading is not None and not self._reading.done():
            return self._reading
        reading: Future[None] = Future()
        reading.set_running_or_notify_cancel()  # so that a request that leaves can't cancel it for the others

        def read() -> None:
            try:
                self._reload()
            except Exception as error:  # noqa: BLE001 - it is raised in the requests
                reading.set_exception(error)
            else:
                reading.set_result(None)

        threading.Thread(target=read, name="zmqagents-token-file", daemon=True).start()
        self._reading = reading
        return reading

    def _reload(self) -> None:
        with self._lock:
            if not self._is_stale():  # another request has just read it
                return
            now_s = time.monotonic()
            try:
                content = read_bytes(self._path)
            except (OSError, FileTooLargeError) as error:
                if self._note(explain(error), now_s):
                    self._handle_failed_read(error)
            else:
                if self._note(_digest(content), now_s):
                    self._propose(content)
            if now_s - self._changed_s >= SETTLE_S:
                self._settled = self._latest
            self._read_s = time.monotonic()  # last, so that concurrent requests wait for this read

    def _note(self, seen: bytes | str, now_s: float) -> bool:
        """Record a read, and return whether the file has changed since the last read."""
        if seen == self._seen:
            return False
        self._seen = seen
        self._changed_s = now_s
        return True

    def _propose(self, content: bytes) -> None:
        self._latest, problems = _parse(content, self._settled)
        if problems:
            text = "%s, %s. An invalid line admits nobody; the other lines apply"
            logger.error("token-file-invalid", text, self._label, _describe(problems))

    def _handle_failed_read(self, error: OSError | FileTooLargeError) -> None:
        if isinstance(error, _FAULTS_OF_THE_FILE):
            self._latest = self._settled._replace(users={})
            logger.error("token-file-invalid", "%s can't be read, so it admits nobody: %s", self._label, explain(error))
        else:  # the host's trouble, which a flood of connections can cause, must not end everybody's streams
            text = "%s can't be read at the moment, so its earlier tokens stay valid: %s"
            logger.warning("token-file-unavailable", text, self._label, explain(error))


def _parse(content: bytes, previous: _Tokens) -> tuple[_Tokens, dict[int, str]]:
    """Return what the valid lines say, and the problem of each other line by its number."""
    lines, problems = credential_lines(content)
    is_terminated = content.endswith((b"\n", b"\r"))
    last = len(content.splitlines())
    is_cut_off = not is_terminated and last in lines and _may_be_cut_off(lines[last], previous)
    if is_cut_off:
        del lines[last]
        problems[last] = "it may be half-written, so end it with a line break"
    found, invalid = users_by_token(lines)
    users = {_digest(token.encode()): user for token, user in found.items()}
    if is_cut_off or not content:  # a writer that has stalled may go on, and stall again
        return previous._replace(users=users), problems | invalid
    return _Tokens(users, frozenset(lines.values()), is_terminated), problems | invalid


def _may_be_cut_off(last_line: str, previous: _Tokens) -> bool:
    """Return whether a writer may have stopped within a line, whose start can be valid: a shorter token or group."""
    if last_line in previous.lines:
        return False
    # Some editors and secret stores never write a final line break, so only its loss suggests a partial write.
    return previous.is_terminated or any(line.startswith(last_line) for line in previous.lines)


def _describe(problems: dict[int, str]) -> str:
    """List the first invalid lines with their causes, and say what to write."""
    numbers_by_cause: defaultdict[str, list[str]] = defaultdict(list)
    for number in sorted(problems)[:MAX_PROBLEMS]:
        numbers_by_cause[problems[number]].append(f"line {number}")
    listed = [f"{', '.join(numbers)}: {cause}" for cause, numbers in numbers_by_cause.items()]
    if len(problems) > MAX_PROBLEMS:
        listed.append(f"and {len(problems) - MAX_PROBLEMS:,} more")
    return f"{'; '.join(listed)}. {_FORM}"


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()
