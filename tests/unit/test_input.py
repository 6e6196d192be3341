"""Files and settings as people save them work like their clean form, or get a message that names the cause."""

import io

import pytest
import typer

from zmqagents.cli.messages import read_message
from zmqagents.config import make_config
from zmqagents.errors import ConfigError
from zmqagents.forwarder import ForwarderSettings
from zmqagents.forwarder.main import main as forwarder
from zmqagents.gateway.settings import GatewaySettings
from zmqagents.keys import make_key

KEY, OTHER = make_key(), make_key()
ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
CLEAN = {
    "INSTANCE_ID": "Till 1",
    "BROKER_URL": "tcp://a:1,tcp://b:2",
    "ZMQAGENTS_CLUSTER_KEY": KEY,
    "ZMQAGENTS_OTHER_CLUSTER_KEY": OTHER,
    "ZMQAGENTS_DISCOVERY": "none",
    "ZMQAGENTS_SEEDS": "tcp://c:3,tcp://[::1]:4",
    "ZMQAGENTS_LISTEN": "loopback",
    "ZMQAGENTS_ADVERTISE": "node:7000",
    "ZMQAGENTS_PORT": "7000",
    "ZMQAGENTS_WEIGHT": "5",
    "ZMQAGENTS_DRAIN_TIMEOUT_S": "1.5",
    "ZMQAGENTS_INSECURE_LAN": "1",
    "ZMQAGENTS_METRICS": "127.0.0.1:9464",
    "ZMQAGENTS_TRACES": "autogen",
    "ZMQAGENTS_STATE": "memory",
}


@pytest.mark.parametrize("form", ['"{}"', "'{}'", " {} ", "{}\r", ' "{}"\r\n'])
def test_quotes_and_spaces_around_variables_are_ignored(form):
    assert make_config({}, {name: form.format(value) for name, value in CLEAN.items()}) == make_config({}, CLEAN)
    assert make_config({}, dict.fromkeys(CLEAN, form.format(""))) == make_config({}, {})


@pytest.mark.parametrize(
    ("setting", "typed", "value"),
    [
        ("discovery", "mDNS", "mdns"),
        ("discovery", "False", "none"),
        ("traces", "AutoGen", "autogen"),
        ("listen", "LocalHost, [::1]", ("loopback", "::1")),
        ("interfaces", "ALL,Ethernet 2", ("all", "Ethernet 2")),
        ("seeds", '"a:1", "TCP://b:2/"', ("tcp://a:1", "tcp://b:2")),
        ("seeds", "a:1 b:2;[::1]:3", ("tcp://a:1", "tcp://b:2", "tcp://[::1]:3")),
        ("metrics", "localhost:9464", "127.0.0.1:9464"),
        ("metrics", "off", None),
        pytest.param("cluster_key", f"\ufeff{KEY}\n", KEY, id="key"),
    ],
)
def test_spelling_is_understood_in_arguments_and_variables(setting, typed, value):
    assert getattr(make_config({setting: typed}, {}), setting) == value
    assert getattr(make_config({}, {f"ZMQAGENTS_{setting.upper()}": typed}), setting) == value


@pytest.mark.parametrize(("typed", "value"), [("false", False), ("No", False), ("TRUE", True), ("yes", True)])
def test_flag_may_be_a_word(typed, value):
    assert make_config({}, {"ZMQAGENTS_INSECURE_LAN": typed}).insecure_lan is value


def test_forwarder_on_localhost_needs_no_scheme_on_either_side():
    config = make_config({"broker_url": "localhost:50051"}, {})
    assert (config.forwarders(), config.is_local) == (("tcp://localhost:50051",), True)
    assert ForwarderSettings(bind=("localhost:50051",), health="localhost:80").bind == ("tcp://127.0.0.1:50051",)


def test_forwarder_reads_quoted_variables(capsys):
    environment = {"ZMQAGENTS_FORWARDER_LOG_FORMAT": '"JSON"', "ZMQAGENTS_FORWARDER_LOG_LEVEL": "loud"}
    assert forwarder([], environment | {"ZMQAGENTS_FORWARDER_MAX_PEERS": "'5'"}) == 2
    assert "ZMQAGENTS_FORWARDER_LOG_LEVEL='loud'" in capsys.readouterr().err


@pytest.mark.parametrize("name", ['"quoted"', "padded "])
def test_cluster_name_stays_literal_with_a_warning_because_it_names_the_default_store(name, caplog):
    assert make_config({}, {"ZMQAGENTS_CLUSTER": name + "\r"}).labelled().cluster == name
    [warning] = caplog.messages
    assert f"{name!r} includes quotes or spaces" in warning


@pytest.mark.parametrize(("setting", "value"), [("cluster", "shop # live"), ("state", "sqlite:shop.db  # the orders")])
def test_comment_after_a_value_stays_part_of_it_with_a_warning(setting, value, caplog):
    variable = f"ZMQAGENTS_{setting.upper()}"
    assert getattr(make_config({}, {variable: value}), setting) == value
    assert f"{variable} ends in a # comment" in caplog.text


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_key_file_is_read_in_any_unicode_encoding(encoding, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "key").write_bytes(
        f'# the new key\r\n"{KEY}" \r\n\ufeff# the old key\r\n\ufeff{OTHER}\r\n'.encode(encoding)
    )
    config = make_config({}, {"ZMQAGENTS_CLUSTER_KEY_FILE": '"~/key"'})
    assert (config.cluster_key, config.other_cluster_key) == (KEY, OTHER)


@pytest.mark.parametrize("typed", [f"KEY={KEY}", f'"{KEY}', "Z" + KEY[1:]], ids=["assignment", "quote", "capital"])
def test_mangled_key_is_not_mistaken_for_a_self_chosen_one(typed):
    with pytest.raises(ConfigError, match="must start with 'zak1-'") as caught:
        make_config({"cluster_key": typed}, {})
    assert KEY[5:] not in str(caught.value)


def test_pem_file_may_be_utf_16(tmp_path):
    path = tmp_path / "pem"
    path.write_text("-----BEGIN CERTIFICATE-----", encoding="utf-16")
    assert GatewaySettings(cert=str(path), tls_key=str(path)).certificate()[1] == b"-----BEGIN CERTIFICATE-----"


def piped(monkeypatch, content):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content), encoding="cp1252"))
    return read_message("-", "Ask").payload


@pytest.mark.parametrize("encoding", ["utf-8", *ENCODINGS])
def test_piped_json_is_sent_as_utf_8_whatever_the_locale(encoding, monkeypatch):
    assert piped(monkeypatch, '{"text": "né"}'.encode(encoding)) == '{"text": "né"}'.encode()


def test_piped_json_in_a_code_page_is_refused(monkeypatch):
    with pytest.raises(typer.BadParameter, match="byte 2 is not valid utf-8; save the file as UTF-8"):
        piped(monkeypatch, '"né"'.encode("cp1252"))


@pytest.mark.parametrize("argument", ["{text: hello}", "'{text:hello}'"])
def test_json_whose_quotes_the_shell_removed_says_so(argument):
    with pytest.raises(typer.BadParameter, match="shell may have removed"):
        read_message(argument, "Ask")
