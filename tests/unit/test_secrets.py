"""A secret in the wrong setting is repeated by no error and no log record."""

from __future__ import annotations

import contextlib
import logging
import traceback
from dataclasses import fields

import pytest
from typer.testing import CliRunner

from zmqagents import ConfigError, RuntimeConfig
from zmqagents._logging import get_logger
from zmqagents._secrets import quoted
from zmqagents.cli.main import app
from zmqagents.config import VARIABLES, make_config
from zmqagents.discovery import addresses, interfaces
from zmqagents.discovery.static import StaticDiscovery
from zmqagents.forwarder import main as forwarder
from zmqagents.gateway.settings import GatewaySettings
from zmqagents.keys import make_key

MARK = "hunter"
SECRETS = [
    "redis://:hunter@db",
    "redis://ann:hunter, hunter;hunter@db:6379/0",
    f"postgresql://ann:{'hunter' * 50}@db/shop",
    "postgresql://ann:hunter",
    "grpc://ann:hunter@db:50051",
    "ann:hunter@db:5432",
    "host=db password=hunter",
    "https://hooks.example/services/hunter",
    make_key()[:-6] + MARK,
    "hunter3fA9c0Zx71Lq8Tb2",
    "hunter-correct-horse-battery-staple",
    "-----BEGIN PRIVATE KEY-----\nhunter\n-----END PRIVATE KEY-----",
]
each_secret = pytest.mark.parametrize("secret", SECRETS, ids=range(len(SECRETS)))


@contextlib.contextmanager
def nothing_leaks():
    try:
        yield
    except ConfigError as error:
        shown = "".join(traceback.format_exception(type(error), error, None))
        assert MARK not in shown


@each_secret
def test_settings_and_variables_hide_a_secret(secret, caplog):
    for setting in fields(RuntimeConfig):
        for value in (secret, [secret], {"worker": secret}, secret.encode()):
            with nothing_leaks():
                make_config({setting.name: value}, {})
    for variable in (*VARIABLES.values(), "ZMQAGENTS_CLUSTER_KEY_FILE"):
        with nothing_leaks():
            make_config({}, {variable: secret})
    assert MARK not in caplog.text


@each_secret
async def test_addresses_that_are_checked_at_the_start_hide_a_secret(secret, monkeypatch):
    def unknown(*_, **__):
        raise OSError("unknown name")

    monkeypatch.setattr("socket.getaddrinfo", unknown)
    config = make_config({"seeds": secret, "advertise": secret, "interfaces": secret}, {})
    with nothing_leaks():
        StaticDiscovery(config.seeds)
    with nothing_leaks():
        await addresses.resolved(config.advertise)
    with nothing_leaks():
        interfaces.choose(config.interfaces, [], lambda _: None)


@each_secret
def test_command_line_hides_a_secret(secret):
    for arguments in (
        [secret],
        ["peers", secret],
        ["peers", f"--wait={secret}"],
        ["peers", "--key-file", secret],
        ["run", "app:setup", "--app-dir", secret],
        ["jobs", "list", "--status", secret],
    ):
        ended = CliRunner().invoke(app, arguments)
        assert ended.exit_code == 2
        assert MARK not in ended.output


@each_secret
def test_forwarder_hides_a_secret(secret, capsys, monkeypatch):
    monkeypatch.setattr(forwarder, "_configure_logging", lambda *_: None)
    for option in ("--bind", "--health", "--max-peers", "--drain", "--log-level", "--key-file", "--key"):
        with contextlib.suppress(SystemExit):
            assert forwarder.main([f"{option}={secret}"], {}) == 2
    for variable in ("BIND", "HEALTH", "MAX_PEERS", "LOG_FORMAT"):
        assert forwarder.main([], {f"ZMQAGENTS_FORWARDER_{variable}": secret}) == 2
    assert MARK not in capsys.readouterr().err


@each_secret
def test_gateway_hides_a_secret(secret):
    with nothing_leaks():
        GatewaySettings(bind=secret)
    with nothing_leaks():
        GatewaySettings(cert=secret, tls_key=secret, no_login=True).certificate()


def test_log_records_hide_keys_and_passwords(caplog):
    error = ValueError(f"redis://:{MARK}@db")
    get_logger().log(logging.ERROR, "cluster %r, key %s", f"redis://ann:{MARK}@db", SECRETS[8], exc_info=error)
    assert "cluster 'redis://***@db', key ***" in caplog.text
    assert MARK not in caplog.text


@pytest.mark.parametrize(
    "value",
    [
        "mdsn",
        "udp://10.0.0.5:5555",
        "tcp://[2001:db8::7]:70000",
        "tcp://ip-10-0-0-1.eu-central-1.compute.internal",
        "/run/secrets/zmqagents/production-cluster.key",
        r"C:\Users\Administrator\Documents\cluster.key",
        ["eth0", "all"],
        -1.5,
    ],
)
def test_ordinary_value_is_quoted_in_full(value):
    assert quoted(value) == repr(value)
