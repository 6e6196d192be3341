"""``tcp://host:port`` strings from users and peers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmqagents.endpoints import Endpoint, parse_address, parse_endpoint, parse_numeric
from zmqagents.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("tcp://127.0.0.1:5555", "127.0.0.1", 5555),
        ("tcp://[::1]:1", "::1", 1),
        ("tcp://[fe80::1%eth0]:65535", "fe80::1%eth0", 65535),
        ("tcp://worker-1.agents.svc.cluster.local.:80", "worker-1.agents.svc.cluster.local.", 80),
        ("tcp://büro:80", "büro", 80),
    ],
)
def test_endpoint_parses_and_formats_back(text: str, host: str, port: int) -> None:
    assert parse_endpoint(text) == (host, port)
    assert str(Endpoint(host, port)) == text


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("host:5555", "write 'tcp://host:5555'"),
        ("host", "no scheme: write tcp://host:port"),
        ("", "no scheme"),
        ("ipc:///tmp/x", "only tcp is supported"),
        ("http://host:80", "write 'tcp://host:80'"),
        ("tcp://host", "write 'tcp://host:5555', with its real port"),
        ("tcp://host:", "has no port"),
        ("tcp://[::1]", "has no port"),
        ("tcp://host:0", "a number from 1 to 65535"),
        ("tcp://host:65536", "a number from 1 to 65535"),
        ("tcp://host:\u0665", "a number from 1 to 65535"),
        ("tcp://host:5555/", "a number from 1 to 65535"),
        ("tcp://host:" + "1" * 5000, "a number from 1 to 65535"),
        ("tcp://::1:5555", "write 'tcp://[::1]:5555'"),
        ("tcp://a:b:5555", "IPv6 address without brackets"),
        ("tcp://[::1", "malformed after its bracket"),
        ("tcp://[::1]5555", "malformed after its bracket"),
        ("tcp://[10.0.0.1]:5555", "invalid IPv6 address"),
        ("tcp://*:5555", "names no host"),
        ("tcp://:5555", "no valid host name"),
        ("tcp://ho st:5555", "no valid host name"),
        ("tcp://a..b:5555", "no valid host name"),
        ("tcp://" + "a" * 64 + ":5555", "no valid host name"),
        ("tcp://" + "a." * 130 + "b:5555", "no valid host name"),
        ("tcp://300.1.1.1:5555", "invalid IPv4 address"),
    ],
)
def test_endpoint_error_suggests_a_fix(text: str, says: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse_endpoint(text)
    assert says in str(raised.value)


@given(st.text())
def test_endpoint_of_any_text_is_parsed_or_is_a_config_error(text: str) -> None:
    for endpoint in (text, f"tcp://{text}", f"tcp://{text}:1"):
        try:
            host, port = parse_endpoint(endpoint)
        except ConfigError:
            continue
        assert host
        assert 1 <= port <= 65535


@pytest.mark.parametrize(
    ("text", "shortest", "ipv6"),
    [
        ("tcp://127.0.0.1:5555", "tcp://127.0.0.1:5555", False),
        ("tcp://192.0.2.7:1", "tcp://192.0.2.7:1", False),
        ("tcp://[::1]:65535", "tcp://[::1]:65535", True),
        ("tcp://[0:0:0:0:0:0:0:1]:05555", "tcp://[::1]:5555", True),
        ("tcp://[FD00::A]:80", "tcp://[fd00::a]:80", True),
        ("tcp://[fe80::1%eth0]:80", "tcp://[fe80::1%eth0]:80", True),
    ],
)
def test_numeric_endpoint_has_a_canonical_form(text: str, shortest: str, ipv6: bool) -> None:
    endpoint = parse_numeric(text)
    assert str(endpoint) == shortest
    assert endpoint.is_ipv6 is ipv6
    assert parse_numeric(shortest) == endpoint


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("127.0.0.1:5555", "no scheme"),
        ("TCP://127.0.0.1:5555", "only tcp is supported"),
        ("tcp://127.0.0.1:5555" + " " * 200, "longer than any numeric one"),
        ("tcp://127.0.0.1", "no port"),
        ("tcp://127.0.0.1:-1", "from 1 to 65535"),
        ("tcp://127.0.0.1:*", "from 1 to 65535"),
        ("tcp://127.0.0.1;127.0.0.2:5555", "no valid host name"),
        ("tcp://localhost:5555", "'localhost' is not a numeric address"),
        ("tcp://0.0.0.0:5555", "not the address of one machine"),
        ("tcp://[::]:5555", "not the address of one machine"),
        ("tcp://224.0.0.251:5555", "not the address of one machine"),
        ("tcp://[ff02::fb]:5555", "not the address of one machine"),
        ("tcp://[fe80::1%a b]:5555", "network interface"),
        ("tcp://[fe80::1%" + "a" * 16 + "]:5555", "network interface"),
    ],
)
def test_endpoint_that_cannot_be_dialled_is_refused_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_numeric(text)


def test_refusal_of_a_long_endpoint_is_short() -> None:
    with pytest.raises(ValueError, match="longer") as caught:
        parse_numeric("tcp://" + "1" * 1_000_000)
    assert len(str(caught.value)) < 300


def test_name_is_no_address() -> None:
    with pytest.raises(ValueError, match="'localhost' is not a numeric address"):
        parse_address("localhost")
