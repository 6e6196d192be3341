"""A gateway needs a token or ``no_login``, and beyond loopback a token or TLS; errors suggest a fix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from zmqagents.endpoints import is_loopback
from zmqagents.errors import ConfigError
from zmqagents.gateway.settings import GatewaySettings

TOKEN = "0123456789abcdef"


@pytest.mark.parametrize("bind", ["127.0.0.1:50051", "localhost:1", "[::1]:50051", "127.1.2.3:0"])
def test_loopback_may_go_without_a_login(bind: str) -> None:
    host, port = GatewaySettings(bind=bind, no_login=True).address
    assert is_loopback(host)
    assert bind.endswith(f":{port}")


@pytest.mark.parametrize("bind", ["0.0.0.0:50051", "[::]:50051", "10.0.0.5:50051", "gateway.example:50051"])
def test_other_addresses_need_a_token_or_tls(bind: str) -> None:
    with pytest.raises(ConfigError, match=r"ZMQAGENTS_GATEWAY_TOKEN.*--cert and --tls-key.*--bind 127\.0\.0\.1:50051"):
        GatewaySettings(bind=bind, no_login=True)
    assert GatewaySettings(bind=bind, token=TOKEN).bind == bind
    assert GatewaySettings(bind=bind, cert="cert.pem", tls_key="key.pem", no_login=True).bind == bind


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"bind": "50051"}, "write HOST:PORT"),
        ({"bind": "127.0.0.1:http"}, "write HOST:PORT"),
        ({"bind": "127.0.0.1:65536"}, "write HOST:PORT"),
        ({"bind": "::1:50051"}, "write HOST:PORT"),
        ({"bind": "grpc://127.0.0.1:50051"}, "write HOST:PORT"),
        ({"cert": "cert.pem"}, "write --cert and --tls-key"),
        ({"token": "short"}, "write 16 or more ASCII characters"),
        ({"token": "with a space in it"}, "write 16 or more ASCII characters"),
        ({"max_message_bytes": 10}, "--max-message=10: write 1 KiB to 1 GiB"),
        ({"answer_timeout_s": 0}, "--answer-timeout=0: write a number of seconds above 0"),
        ({}, "set ZMQAGENTS_GATEWAY_TOKEN .* or write --no-login"),
        ({"bind": "0.0.0.0:0", "cert": "cert.pem", "tls_key": "key.pem"}, "or write --no-login"),
        ({"token": TOKEN, "no_login": True}, "not both"),
        ({"no_login": "false"}, "write True or False"),
        ({"max_workers": 0}, "--max-workers=0: write a number from 1"),
    ],
    ids=str,
)
def test_invalid_setting_is_refused_with_a_suggested_fix(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        GatewaySettings(**settings)


def test_invalid_certificate_is_refused(tmp_path: Path) -> None:
    missing = GatewaySettings(cert=str(tmp_path / "cert.pem"), tls_key=str(tmp_path / "key.pem"), token=TOKEN)
    with pytest.raises(ConfigError, match=r"--tls-key .*key\.pem can't be read: No such file"):
        missing.certificate()
    (tmp_path / "key.pem").write_text("no key")
    with pytest.raises(ConfigError, match=r"--tls-key .*key\.pem is not a PEM file"):
        missing.certificate()


def test_token_is_not_shown() -> None:
    assert TOKEN not in repr(GatewaySettings(token=TOKEN))
