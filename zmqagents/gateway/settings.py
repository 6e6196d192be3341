"""The settings of a gateway, checked before anything listens."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field

from zmqagents._input import CONVERT_ADVICE, ENCODING
from zmqagents._secret_files import explain, read_bytes
from zmqagents._secrets import masked, quoted
from zmqagents.config import check_number
from zmqagents.endpoints import is_loopback, split_bind
from zmqagents.errors import ConfigError

DEFAULT_BIND = "127.0.0.1:50051"
TOKEN_VARIABLE = "ZMQAGENTS_GATEWAY_TOKEN"  # noqa: S105 - its name

_MIN_TOKEN_CHARS = 16  # too many combinations to guess
_TOKEN = re.compile("[!-~]+")  # ASCII without spaces and control characters


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings:
    """Where workers connect, who may, and how much they may use. Raises ConfigError, saying what to write."""

    bind: str = DEFAULT_BIND
    """The ``host:port`` to listen on. Port 0 selects a free one."""
    cert: str | None = None
    """Path of the certificate chain, in PEM."""
    tls_key: str | None = None
    """Path of the certificate's private key."""
    token: str | None = field(default=None, repr=False)
    """The secret that workers must send."""
    no_login: bool = False
    """Whether workers are admitted without a token. They then reach no user's keys."""
    max_message_bytes: int = 4 << 20
    """The largest message that workers read. A gRPC client reads so much unless its program says otherwise."""
    answer_timeout_s: float = 600.0
    """How long a call without a deadline waits for a worker's response. The default is that of usual model clients."""
    max_workers: int = 100

    def __post_init__(self) -> None:
        host, port = self.address
        if (self.cert is None) != (self.tls_key is None):
            raise ConfigError("TLS requires both a certificate and its key: write --cert and --tls-key")
        if self.token is not None and (len(self.token) < _MIN_TOKEN_CHARS or not _TOKEN.fullmatch(self.token)):
            raise ConfigError(
                f"{TOKEN_VARIABLE}: write {_MIN_TOKEN_CHARS} or more ASCII characters without spaces, such as what"
                " `openssl rand -hex 16` prints"
            )
        check_number("--max-message", self.max_message_bytes, 1 << 10, 1 << 30, "write 1 KiB to 1 GiB", whole=True)
        check_number("--answer-timeout", self.answer_timeout_s, 0.001, math.inf, "write a number of seconds above 0")
        check_number("--max-workers", self.max_workers, 1, 10_000, "write a number from 1 to 10000", whole=True)
        self._check_login(host, port)

    def _check_login(self, host: str, port: int) -> None:
        if not isinstance(self.no_login, bool):
            raise ConfigError(f"no_login={quoted(self.no_login)}: write True or False")
        if self.token is not None:
            if self.no_login:
                raise ConfigError(f"set either a token ({TOKEN_VARIABLE} or --token) or --no-login, not both")
            return
        if not is_loopback(host) and self.cert is None:
            raise ConfigError(
                f"--bind {masked(self.bind)}: whoever can connect to a gateway can call agents, so beyond loopback it"
                f" needs a token that workers send ({TOKEN_VARIABLE}), best with TLS (--cert and --tls-key); or write"
                f" --bind 127.0.0.1:{port} --no-login"
            )
        if not self.no_login:  # TLS is no login: it proves only the gateway's identity
            raise ConfigError(
                "the gateway has no login, so whoever can connect, such as any user of this machine, could call agents"
                f" and read events: set {TOKEN_VARIABLE} to a token that workers send, or write --no-login to allow"
                " that"
            )

    @property
    def address(self) -> tuple[str, int]:
        """The host, without the brackets of an IPv6 address, and the port."""
        return split_bind(self.bind, DEFAULT_BIND)

    def certificate(self) -> tuple[bytes, bytes] | None:
        """Return the private key and the certificate chain, or None without TLS.

        Raises ConfigError if they can't be read.
        """
        if self.cert is None or self.tls_key is None:
            return None
        return _read("--tls-key", self.tls_key), _read("--cert", self.cert)


def _read(option: str, path: str) -> bytes:
    try:
        text = read_bytes(path).decode(ENCODING, errors="replace")  # OpenSSL skips whatever surrounds the PEM blocks
    except (OSError, ValueError) as error:
        raise ConfigError(f"{option} {masked(path)} can't be read: {explain(error)}") from None
    if "-----BEGIN " not in text:
        raise ConfigError(
            f"{option} {masked(path)} is not a PEM file: it has no line that starts with -----BEGIN. {CONVERT_ADVICE}"
        )
    return text.encode()
