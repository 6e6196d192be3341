"""Files and settings as people save them work like their clean form, or get a message that names the cause."""

import io
import re
from pathlib import Path

import pytest
import typer

from zmqagents.cli.messages import read_message
from zmqagents.config import default_file, make_config
from zmqagents.errors import ConfigError
from zmqagents.forwarder import ForwarderSettings
from zmqagents.forwarder.main import main as forwarder
from zmqagents.gateway.settings import GatewaySettings
from zmqagents.keys import make_key

KEY, OTHER = make_key(), make_key()
ENCODINGS = ["utf-8", "utf-8-sig"]
WIDE_ENCODINGS = ["utf-16", "utf-16-le", "utf-16-be", "utf-32"]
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


@pytest.mark.parametrize("form", [" {} ", "{}\r", " {}\r\n"])
def test_spaces_around_variables_are_ignored(form):
    assert make_config({}, {name: form.format(value) for name, value in CLEAN.items()}) == make_config({}, CLEAN)
    assert make_config({}, dict.fromkeys(CLEAN, form.format(""))) == make_config({}, {})


@pytest.mark.parametrize("form", ['"{}"', " '{}'\r"])
@pytest.mark.parametrize("variable", [*CLEAN, "ZMQAGENTS_CLUSTER_KEY_FILE"])
def test_variable_in_quotes_is_refused_and_not_shown(variable, form):
    with pytest.raises(ConfigError, match=f"^{variable} starts with a quote: remove") as caught:
        make_config({}, {variable: form.format("s3cret" * 6)})
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "settings", [{"seeds": 'a:1,"b:2"'}, {"advertise": ["'node'"]}, {"cluster_key": f'"{"x" * 32}"'}]
)
def test_item_or_key_in_quotes_is_refused(settings):
    with pytest.raises(ConfigError, match="starts with a quote"):
        make_config(settings, {})


def test_self_chosen_key_may_start_with_a_single_quote():
    key = "'" + "x" * 32
    assert make_config({}, {"ZMQAGENTS_CLUSTER_KEY": key}).cluster_key == key


@pytest.mark.parametrize(
    ("setting", "typed", "value"),
    [
        ("discovery", "mDNS", "mdns"),
        ("discovery", "False", "none"),
        ("traces", "AutoGen", "autogen"),
        ("listen", "LocalHost, [::1]", ("loopback", "::1")),
        ("interfaces", "ALL,Ethernet 2", ("all", "Ethernet 2")),
        ("seeds", "a:1, TCP://b:2/", ("tcp://a:1", "tcp://b:2")),
        ("seeds", "a:1 b:2;[::1]:3", ("tcp://a:1", "tcp://b:2", "tcp://[::1]:3")),
        ("metrics", "localhost:9464", "127.0.0.1:9464"),
        ("metrics", "off", None),
        pytest.param("cluster_key", f"{KEY}\n", KEY, id="key"),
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


@pytest.mark.parametrize(
    ("variable", "value", "problem"),
    [
        ("ZMQAGENTS_FORWARDER_LOG_LEVEL", "loud", "='loud'"),
        ("ZMQAGENTS_FORWARDER_MAX_PEERS", "'5'", " starts with a quote"),
        ("ZMQAGENTS_CLUSTER", "shop # live", "='shop # live': remove the comment"),
    ],
)
def test_forwarder_names_an_invalid_variable(variable, value, problem, capsys):
    assert forwarder(["--max-peers", "0"], {variable: value}) == 2
    assert variable + problem in capsys.readouterr().err


@pytest.mark.parametrize("name", ['"shop"', "'shop'", "shop ", "\ufeffshop", "shop # live", "# live"])
def test_mangled_cluster_name_is_refused_and_its_default_store_is_named(name, tmp_path, monkeypatch):
    def error():
        with pytest.raises(ConfigError, match=r"^ZMQAGENTS_CLUSTER=.*: remove the") as caught:
            make_config({}, {"ZMQAGENTS_CLUSTER": name + "\r"})
        return str(caught.value)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert "default store" not in error()
    default_file(name).parent.mkdir()
    default_file(name).touch()
    assert Path(re.search(r"default store is (.*)\. To keep", error())[1]).is_file()


def test_cluster_argument_may_have_a_hash_but_no_quotes_around_it():
    assert make_config({"cluster": "Ann's team #1"}, {"ZMQAGENTS_CLUSTER": '"unused"'}).cluster == "Ann's team #1"
    with pytest.raises(ConfigError, match="remove the quotes"):
        make_config({"cluster": "'shop'"}, {})
    with pytest.raises(ConfigError, match="remove the quotes"):
        ForwarderSettings(cluster="'shop'")


def test_comment_after_the_url_of_the_store_is_refused():
    with pytest.raises(ConfigError, match="ZMQAGENTS_STATE ends in a # comment") as caught:
        make_config({}, {"ZMQAGENTS_STATE": "redis://:s3cret@db  # the orders"})
    assert "s3cret" not in str(caught.value)


@pytest.fixture
def keys_in(tmp_path, monkeypatch):
    def read(content):
        (tmp_path / "key").write_bytes(content)
        return make_config({}, {"ZMQAGENTS_CLUSTER_KEY_FILE": "~/key"}).cluster_keys()

    monkeypatch.setenv("HOME", str(tmp_path))
    return read


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_key_file_may_have_crlf_and_a_byte_order_mark(keys_in, encoding):
    assert keys_in(f"# the new key\r\n{KEY} \r\n# the old key\r\n{OTHER}\r\n".encode(encoding)) == (KEY, OTHER)


def test_key_files_with_byte_order_marks_may_be_concatenated_for_a_rotation(keys_in):
    assert keys_in(f"{KEY}\r\n".encode("utf-8-sig") + f"# old\r\n{OTHER}\r\n".encode("utf-8-sig")) == (KEY, OTHER)


@pytest.mark.parametrize("encoding", WIDE_ENCODINGS)
def test_key_file_in_utf_16_is_refused_with_advice(keys_in, encoding):
    with pytest.raises(ConfigError, match="iconv -f UTF-16"):
        keys_in(f"{KEY}\r\n".encode(encoding))


@pytest.mark.parametrize("key", [KEY, "x" * 32], ids=["generated", "self-chosen"])
def test_key_file_with_quotes_is_refused(keys_in, key):
    with pytest.raises(ConfigError, match="has a key in quotes"):
        keys_in(f'"{key}" \r\n'.encode())


@pytest.mark.parametrize(
    "typed", [f"KEY={KEY}", f'"{KEY}', "Z" + KEY[1:], f"\ufeff{KEY}"], ids=["assignment", "quote", "capital", "mark"]
)
def test_mangled_key_is_not_mistaken_for_a_self_chosen_one(typed):
    with pytest.raises(ConfigError, match="must start with 'zak1-'") as caught:
        make_config({"cluster_key": typed}, {})
    assert KEY[5:] not in str(caught.value)


def test_pem_file_may_have_a_byte_order_mark_but_not_be_utf_16(tmp_path):
    path = tmp_path / "pem"
    settings = GatewaySettings(cert=str(path), tls_key=str(path), no_login=True)
    path.write_text("-----BEGIN CERTIFICATE-----", encoding="utf-8-sig")
    assert settings.certificate()[1] == b"-----BEGIN CERTIFICATE-----"
    path.write_text("-----BEGIN CERTIFICATE-----", encoding="utf-16")
    with pytest.raises(ConfigError, match="iconv -f UTF-16"):
        settings.certificate()


def piped(monkeypatch, content):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content), encoding="cp1252"))
    return read_message("-", "Ask").payload


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_piped_json_is_sent_as_utf_8_whatever_the_locale(encoding, monkeypatch):
    assert piped(monkeypatch, '{"text": "né"}'.encode(encoding)) == '{"text": "né"}'.encode()


@pytest.mark.parametrize("content", ['"né"'.encode("cp1252"), *("12".encode(name) for name in WIDE_ENCODINGS)])
def test_piped_json_in_another_encoding_is_refused(content, monkeypatch):
    with pytest.raises(typer.BadParameter, match="it is not UTF-8 text"):
        piped(monkeypatch, content)


def test_json_argument_may_have_the_byte_order_mark_of_its_file():
    assert read_message('\ufeff{"text": "né"}\r', "Ask").payload.strip() == '{"text": "né"}'.encode()


@pytest.mark.parametrize("argument", ["{text: hello}", "'{text:hello}'"])
def test_json_whose_quotes_the_shell_removed_says_so(argument):
    with pytest.raises(typer.BadParameter, match="shell may have removed"):
        read_message(argument, "Ask")
