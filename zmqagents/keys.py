"""Cluster keys: a text that all processes of a cluster share, and nobody else knows (SPEC.md section 11).

A key is made by ``make_key``: ``zak1-`` and 48 characters of base64url, which contain 256 random bits and their CRC-32,
so that a typing mistake can be told from a different key. Other texts are not accepted: whoever records a handshake can
try any number of keys against it, and would find one that a person has made up. Rejected: strengthening such texts with
scrypt, which costs every start a tenth of a second and at least 16 MiB, and still doesn't save a weak one.

The secret half of a CURVE key pair is derived from the key by HKDF-SHA256 (RFC 5869). The cluster's name is included,
so that clusters that share a key by mistake still can't connect. HKDF is only two calls of ``hmac``, which saves a
dependency.

No error contains a key, because errors are logged and sent to other processes.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import os
import secrets
import stat
import sys
import zlib
from contextlib import suppress
from pathlib import Path

from zmqagents._logging import get_logger
from zmqagents.errors import ConfigError

logger = get_logger()

PREFIX = "zak1-"
CURVE_SECRET_BYTES = 32

_SECRET_BYTES = 32  # as many as CURVE's own keys have; its security is 128 bits
_CHECK_BYTES = 4  # makes the length a multiple of three, so that base64 needs no padding and is unique

_SALT = b"zmqagents cluster key 1"
_INFO = b"zmqagents CURVE key pair 1 "  # followed by the cluster's name


def make_key() -> str:
    """A new key, with 256 bits from the operating system's random source."""
    secret = secrets.token_bytes(_SECRET_BYTES)
    return PREFIX + base64.urlsafe_b64encode(secret + _check(secret)).decode("ascii")


def check_key(key: object, setting: str) -> str:
    """Returns ``key`` if it is valid. Raises ConfigError, which names ``setting`` and doesn't contain the key."""
    if not isinstance(key, str) or not key.startswith(PREFIX):
        raise ConfigError(
            f"{setting} is not a key made by `zmqagents keygen`, and no other text is taken, because it could be"
            " guessed. Run `zmqagents keygen`, and give what it prints to all processes of the cluster"
        )
    if not _is_whole(key):
        raise ConfigError(
            f"{setting} begins like a key made by `zmqagents keygen`, but a character of it is wrong, missing or"
            " too many; copy it again, whole"
        )
    return key


def readers_of(path: str) -> str:
    """Who else can read or write the key file; "" if nobody.

    A group may if the file belongs to another user: that is how containers get it.
    """
    if sys.platform == "win32":  # its mode doesn't say who can read it
        return ""
    status = Path(path).stat()
    if status.st_mode & stat.S_IRWXO:
        return "everybody on this host"
    return "its group" if status.st_mode & stat.S_IRWXG and status.st_uid == os.geteuid() else ""


def warn_of_readers(path: str) -> None:
    """Log a warning if others can read or write the key file."""
    readers = ""
    with suppress(OSError):  # deleted since it was read
        readers = readers_of(path)
    if readers:
        text = "the cluster key in %s can be read or changed by %s, who can then call every agent: chmod 600 %s"
        logger.warning(text, path, readers, path)


def curve_secret(key: str, cluster: str) -> bytes:
    """The secret half of the key pair that all processes of the cluster share."""
    return hkdf_sha256(key.encode(), salt=_SALT, info=_INFO + cluster.encode())


def hkdf_sha256(material: bytes, *, salt: bytes, info: bytes) -> bytes:
    """The first 32 bytes that RFC 5869 gives with SHA-256, as many as a CURVE key has."""
    pseudorandom = hmac.digest(salt, material, hashlib.sha256)
    return hmac.digest(pseudorandom, info + b"\x01", hashlib.sha256)


def _is_whole(key: str) -> bool:
    try:
        content = base64.b64decode(key[len(PREFIX) :].encode("ascii"), altchars=b"-_", validate=True)
    except (UnicodeEncodeError, binascii.Error):
        return False
    secret = content[:_SECRET_BYTES]
    return len(content) == _SECRET_BYTES + _CHECK_BYTES and content[_SECRET_BYTES:] == _check(secret)


def _check(secret: bytes) -> bytes:
    """CRC-32 detects every change of up to four consecutive bytes, and so of any five consecutive characters."""
    return zlib.crc32(PREFIX.encode() + secret).to_bytes(_CHECK_BYTES, "big")
