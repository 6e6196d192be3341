"""``zmqagents keygen --forwarder``, and the errors for a key or a scheme in the wrong place."""

import logging

import pytest
from typer.testing import CliRunner

from zmqagents import ZmqAgentRuntime
from zmqagents.cli.main import app
from zmqagents.discovery import StaticDiscovery
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost
from zmqagents.errors import ConfigError
from zmqagents.forwarder import ForwarderSettings
from zmqagents.keys import canonical_key, forwarder_key, make_key, warn_if_key_file_exposed

OLD, NEW = make_key(), make_key()
OLD_FORWARDER, NEW_FORWARDER = forwarder_key(OLD, "default"), forwarder_key(NEW, "default")
CHOSEN = "correct-horse-battery-staple-and-more"
URL = "sealed://127.0.0.1:9"  # never dialled

SLIPS = {
    "a member with a forwarder key": (lambda: ZmqAgentRuntime(cluster_key=OLD_FORWARDER), "only a forwarder can use"),
    "as its second key": (
        lambda: ZmqAgentRuntime(cluster_key=OLD, other_cluster_key=NEW_FORWARDER),
        "other_cluster_key is a forwarder key",
    ),
    "as its broker_url": (lambda: ZmqAgentRuntime(broker_url=OLD_FORWARDER), "write tcp://host:port"),
    "sealed without a key": (lambda: ZmqAgentRuntime(broker_url=URL), "this process needs the cluster key"),
    "sealed without a port": (
        lambda: ZmqAgentRuntime(broker_url="sealed://127.0.0.1", cluster_key=OLD),
        "sealed://host:port",
    ),
    "sealed as a seed": (lambda: StaticDiscovery([URL]), "belongs in broker_url"),
    "sealed in --bind": (lambda: ForwarderSettings(bind=(URL,), cluster_key=OLD_FORWARDER), "write tcp://ADDRESS"),
    "a shortened forwarder key": (lambda: ForwarderSettings(cluster_key=OLD_FORWARDER[:-4]), "checksum is wrong"),
    "a name before it": (lambda: ForwarderSettings(cluster_key=f"KEY={OLD_FORWARDER}"), "remove any name"),
    "no key at all": (lambda: ForwarderSettings(cluster_key="secret"), "keygen --forwarder"),
    "a cluster key beside it": (
        lambda: ForwarderSettings(cluster_key=OLD_FORWARDER, other_cluster_key=NEW),
        "Replace both with the output of `zmqagents keygen --forwarder`",
    ),
    "a public forwarder without a key": (lambda: ForwarderSettings(bind=("tcp://0.0.0.0:0",)), "keygen --forwarder"),
    "a public host without a key": (lambda: GrpcWorkerAgentRuntimeHost("0.0.0.0:0"), "keygen --forwarder"),
    "a sealed host without a key": (lambda: GrpcWorkerAgentRuntimeHost(URL), "keygen --forwarder"),
    "a sealed worker without a key": (lambda: GrpcWorkerAgentRuntime(URL), "this process needs the cluster key"),
}


def keygen(*arguments, key=None, other_key=None):
    environment = {"ZMQAGENTS_CLUSTER_KEY": key, "ZMQAGENTS_OTHER_CLUSTER_KEY": other_key, "COLUMNS": "200"}
    return CliRunner().invoke(app, ["keygen", "--forwarder", *arguments], env=environment)


@pytest.mark.parametrize("slip", SLIPS)
def test_slip_is_an_error_that_shows_no_key(slip):
    make, said = SLIPS[slip]
    with pytest.raises(ConfigError, match=said) as caught:
        make()
    assert not [key for key in (OLD, NEW, OLD_FORWARDER, NEW_FORWARDER) if key[-20:-8] in str(caught.value)]


def test_keygen_prints_a_forwarder_key_for_each_cluster_key_in_order():
    result = keygen(key=NEW, other_key=OLD)
    assert (result.stdout.split(), result.stderr) == ([NEW_FORWARDER, OLD_FORWARDER], "")


def test_keygen_warns_of_a_self_chosen_key_and_names_its_cluster():
    result = keygen("--cluster", "shop", key=CHOSEN)
    assert result.stdout.split() == [forwarder_key(canonical_key(CHOSEN, "shop"), "shop")]
    assert "fits only the cluster 'shop'" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "key"), [((), None), ((), OLD_FORWARDER), (("--convert",), OLD)], ids=["none", "again", "convert"]
)
def test_keygen_prints_nothing_after_a_usage_error(arguments, key):
    result = keygen(*arguments, key=key)
    assert (result.exit_code, result.stdout) == (2, "")
    assert OLD_FORWARDER[-20:-8] not in result.stderr


def test_warning_for_a_readable_forwarder_key_says_what_that_key_allows(tmp_path, caplog):
    path = tmp_path / "forwarder.key"
    path.touch()
    path.chmod(0o644)
    with caplog.at_level(logging.WARNING):
        warn_if_key_file_exposed(str(path), has_forwarder_key=True)
    assert "who can then disrupt the cluster" in caplog.text
