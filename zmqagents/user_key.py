"""The user key, which takes the place of a cluster key that is not set (SPEC.md section 11).

Every user of a machine can connect to a loopback port. So the processes of one user share a key in a file that nobody
else can read, as Erlang's nodes share a cookie. The first process that needs the file creates it.

The file is read at each start, and never replaced: processes that still run have its key.
"""

from __future__ import annotations

import os
import stat
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from zmqagents._secret_files import explain, read_text
from zmqagents.errors import ConfigError
from zmqagents.keys import check_key, curve_secret, is_self_chosen, make_key

WHO_IS_MISSED = (
    "Without a cluster key, a process meets no process of another user or XDG_STATE_HOME, and none of a release up to"
    " 0.13.0: restart all with this release as one user, or give all a cluster key (ZMQAGENTS_CLUSTER_KEY)"
)

_MAX_FILE_BYTES = 4_096
_OTHERS = stat.S_IRWXG | stat.S_IRWXO

_FOLDER_ADVICE = (
    "Set XDG_STATE_HOME to a folder of this user's own, or give all processes a cluster key (ZMQAGENTS_CLUSTER_KEY,"
    " from `zmqagents keygen`) and ZMQAGENTS_LISTEN=loopback"
)
_DELETE_ADVICE = "Delete it, and restart this user's processes, which then create a new one"

_temporary_keys: dict[str | None, str] = {}
"""The keys that this process uses for want of a file, by the value of XDG_STATE_HOME."""


def state_folder() -> Path:
    """Return the folder of the user key and the default stores. Raises RuntimeError if the user has no home."""
    base = os.environ.get("XDG_STATE_HOME") or (os.environ.get("LOCALAPPDATA") if sys.platform == "win32" else None)
    return Path(base or Path.home() / ".local/state").absolute() / "zmqagents"


def key_file() -> Path:
    """Return the file of the user key, which may not exist. Raises RuntimeError if the user has no home."""
    return state_folder() / "local.key"


def user_key() -> str:
    """Return the user key, and create its file if there is none. Raises ConfigError."""
    try:
        file = key_file()
    except RuntimeError:
        raise ConfigError(f"this user has no home in which to keep its key. {_FOLDER_ADVICE}") from None
    try:
        _make_private(file.parent)
        if not file.exists():
            _create(file)
        return _read(file)
    except OSError as error:
        raise ConfigError(f"this user's key can't be kept in {file}: {explain(error)}. {_FOLDER_ADVICE}") from None


def user_key_or_temporary() -> str:
    """Return the user key; if that can't be had, a random key that only this process has.

    It is for a runtime that looks for nobody. The file comes first, since a later process may have that runtime's
    endpoint as its seed.
    """
    try:
        return user_key()
    except ConfigError:
        return _temporary_keys.setdefault(os.environ.get("XDG_STATE_HOME"), make_key())


def user_secret(key: str) -> bytes:
    """Return the secret CURVE key for a user key.

    It is the same in all of the user's clusters, so that a process with a wrong cluster name is told the right one.
    """
    return curve_secret(key, cluster="")


def has_temporary_key() -> bool:
    """Return whether ``user_key_or_temporary`` has had to do without the file."""
    return os.environ.get("XDG_STATE_HOME") in _temporary_keys


def _make_private(folder: Path) -> None:
    """Create the folder, or close it to other users. That protects the default stores in it too."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if sys.platform != "win32":  # there, the folder inherits the access rights of the user's profile
        status = folder.stat()
        if status.st_uid != os.geteuid():
            raise ConfigError(f"{folder} is for this user's key, but belongs to another user. {_FOLDER_ADVICE}")
        if status.st_mode & _OTHERS:
            folder.chmod(0o700)


def _create(file: Path) -> None:
    """Create the file, whole or not at all. Of several processes that start at once, the first one wins."""
    name_unless_taken = os.rename if sys.platform == "win32" else os.link
    descriptor, draft = tempfile.mkstemp(prefix=f"{file.name}.", dir=file.parent)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            stream.write(f"{make_key()}\n".encode())
            stream.flush()
            os.fsync(descriptor)  # or a power cut could leave an empty file
        with suppress(FileExistsError):
            name_unless_taken(draft, file)
    finally:
        Path(draft).unlink(missing_ok=True)


def _read(file: Path) -> str:
    status = file.stat()
    if sys.platform != "win32":
        if status.st_uid != os.geteuid():
            raise ConfigError(f"this user's key, {file}, belongs to another user. {_DELETE_ADVICE}")
        if status.st_mode & _OTHERS:  # chmod would not take the key from those who have read it
            raise ConfigError(
                f"this user's key, {file}, is open to other users (mode {stat.S_IMODE(status.st_mode):o})."
                f" {_DELETE_ADVICE}. If that has the same mode, set XDG_STATE_HOME to a folder on another file system"
            )
    with suppress(ValueError, ConfigError):
        key = read_text(file, _MAX_FILE_BYTES).strip()
        if not is_self_chosen(key):
            return check_key(key, str(file))
    raise ConfigError(f"this user's key, {file}, is empty or damaged. {_DELETE_ADVICE}")
