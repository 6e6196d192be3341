"""Authenticates by a file of tokens, and follows its changes.

The file may be read while it is being written, and then looks like one from which lines were deleted. So a change
counts once the file has stopped changing, and only the requests whose tokens it affects wait for that. A writer may
also stall, or run out of space. So a file that may have been cut off changes nothing, and logs why.

Requests do the reading. A task or a watcher would need a life cycle, which an ``authenticate`` function doesn't have.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from starlette.requests import Request

from zmqagents._logging import Log
from zmqagents._secret_files import explain, read_text
from zmqagents._secrets import masked
from zmqagents.errors import ConfigError
from zmqagents.http.access import IS_REVOKED
from zmqagents.http.token_lines import credential_lines, users_by_token
from zmqagents.runtime.api.users import User

logger = Log()

POLL_S = 0.5  # how long one read serves
SETTLE_S = 2.0  # a file that is unchanged for so long is complete
MAX_POLLS = 20  # for which one request waits


class _Tokens(NamedTuple):
    """One version of the file."""

    users: dict[bytes, User | str]
    """The users by the token's digest, so that the duration of a lookup reveals nothing about a token."""
    lines: frozenset[str]
    is_terminated: bool
    """Whether its last line has a line break."""


class TokenFile:
    """An ``authenticate`` function for ``Authorization: Bearer TOKEN``.

    Changes of the file take effect within seconds, and deleting a token also ends its streams. While the file is
    missing, invalid or half-written, the earlier tokens stay valid, and a warning is logged. A pipe is read once.

    Args:
        path: A file with one ``USER TOKEN`` or ``USER TOKEN groups=ONE,OTHER`` per line. A token alone belongs to the
            user ``default``, and ``#`` starts a comment line. A line such as ``USER:TOKEN`` logs a warning, and counts
            both as that user's token and, as a whole, as a token of ``default``.

    Raises:
        ConfigError: The file is unreadable or has no token, or a token is repeated or shorter than 16 characters.

    Note:
        The file counts as half-written if it is empty, or if a changed last line has lost its line break. Otherwise it
        counts as complete once it is unchanged for 2 seconds, so a slow script should write a new file and rename it. A
        file that is mounted into a container doesn't follow a rename: mount its directory.

        A line that looks like ``TOKEN USER`` logs a warning, but counts as written.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._label = f"the token file {masked(os.fspath(path))}"
        self._path = Path(path).absolute()  # not resolved: Kubernetes updates a secret by replacing a link
        text = self._read()
        self._settled = self._parse(text)
        if not self._settled.users:
            raise ConfigError(f"{self._label} has no token: write one USER TOKEN per line")
        self._latest = self._settled
        """The latest valid version, which replaces ``_settled`` once the file has stopped changing."""
        self._is_pipe = not self._path.is_file()
        self._seen: bytes | str = _digest(text)
        """The digest of the last read, or why that has failed."""
        self._read_s = self._changed_s = time.monotonic()
        self._lock = threading.Lock()
        self._reading: Future[None] | None = None

    async def __call__(self, request: Request) -> User | str | None:
        """Return the user of the request's token, if it has one: its id, or a ``User`` if its line names groups."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            return None
        digest = _digest(token.strip())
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
                text = self._read()
            except ConfigError as error:
                if self._note(str(error), now_s):
                    self._ignore(error)
            else:
                if self._note(_digest(text), now_s):
                    self._propose(text)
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

    def _propose(self, text: str) -> None:
        try:
            self._check_is_whole(text)
            self._latest = self._parse(text)
        except ConfigError as error:
            self._ignore(error)

    def _ignore(self, error: ConfigError) -> None:
        self._latest = self._settled
        logger.warning(
            "token-file-invalid", "%s. Until that is fixed, its earlier tokens stay valid, even deleted ones", error
        )

    def _check_is_whole(self, text: str) -> None:
        """Raise ConfigError if a writer may have stopped before the file's end."""
        known = self._settled.lines
        if not text and len(known) > 1:  # with one line, it is also what deleting that line leaves
            raise ConfigError(f"{self._label} is empty: to revoke all tokens, leave a comment line in it")
        # Any part of a line may be valid: a shorter token or group, or the user alone, as a token of `default`.
        last = "".join(credential_lines(text.rpartition("\n")[2]).values()).strip()
        # Some editors and secret stores never write a final line break, so only its loss suggests a partial write.
        may_be_cut_off = self._settled.is_terminated or any(line.startswith(last) for line in known)
        if last and last not in known and may_be_cut_off:
            raise ConfigError(f"{self._label} may be half-written: end its last line with a line break")

    def _read(self) -> str:
        """Return the file's text. Raises ConfigError."""
        try:
            return read_text(self._path)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{self._label} can't be read: {explain(error)}") from None

    def _parse(self, text: str) -> _Tokens:
        """Parse the file's text. Raises ConfigError."""
        users = {_digest(token): user for token, user in users_by_token(text, self._label).items()}
        lines = frozenset(line.strip() for line in credential_lines(text).values())
        return _Tokens(users, lines, is_terminated=text.endswith("\n"))


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()
