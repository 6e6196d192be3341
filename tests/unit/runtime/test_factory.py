"""One call that creates a runtime from arguments, or from the environment."""

from __future__ import annotations

import inspect
from typing import Any
from unittest import mock

import pytest
from autogen_core import DefaultTopicId

from tests.support.accounts import Account
from tests.support.agents import Echo, agent
from tests.support.clusters import new_name, within
from zmqagents import ConfigError, ZmqAgentRuntime, create_distributed_runtime
from zmqagents.config import RuntimeConfig
from zmqagents.keys import make_key
from zmqagents.state import default_url
from zmqagents.state.urls import file_of


def test_runtime_is_brokerless_without_a_broker_url() -> None:
    runtime = create_distributed_runtime(instance_id="till-1", cluster="shop", discovery="none")
    assert isinstance(runtime, ZmqAgentRuntime)
    assert (runtime.config.instance_id, runtime.config.cluster) == ("till-1", "shop")


def test_arguments_may_be_given_by_position() -> None:
    assert create_distributed_runtime(None, "till-1").config.instance_id == "till-1"


def test_environment_fills_in_the_instance_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INSTANCE_ID", "till-2")
    assert create_distributed_runtime().config.instance_id == "till-2"
    assert create_distributed_runtime(instance_id="till-1").config.instance_id == "till-1"


@pytest.mark.parametrize("how", ["argument", "environment"])
@pytest.mark.parametrize("url", ["localhost", "http://host:1", "tcp://host"])
def test_broker_url_that_cannot_be_used_suggests_a_fix(monkeypatch: pytest.MonkeyPatch, how: str, url: str) -> None:
    arguments: dict[str, Any] = {}
    if how == "argument":
        arguments["broker_url"] = url
    else:
        monkeypatch.setenv("BROKER_URL", url)
    with pytest.raises(ConfigError, match=rf"^broker_url='{url}': write tcp://host:port"):
        create_distributed_runtime(**arguments)


def test_broker_url_names_the_forwarders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BROKER_URL", "tcp://f1:1,tcp://f2:1")
    assert create_distributed_runtime().config.forwarders() == ("tcp://f1:1", "tcp://f2:1")
    assert create_distributed_runtime("tcp://f3:1").config.forwarders() == ("tcp://f3:1",)


def test_empty_broker_url_in_the_environment_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BROKER_URL", "")
    assert create_distributed_runtime().config.cluster == "default"


def test_invalid_setting_is_a_config_error() -> None:
    with pytest.raises(ConfigError, match="unknown setting 'clutser'"):
        create_distributed_runtime(clutser="x")


def test_signature_takes_all_that_the_class_takes() -> None:
    own = inspect.signature(create_distributed_runtime).parameters
    assert own.keys() - {"broker_url", "instance_id"} == inspect.signature(ZmqAgentRuntime).parameters.keys()


@pytest.mark.integration
async def test_runtime_may_be_awaited_and_used_with_async_with() -> None:
    runtime = await create_distributed_runtime(cluster=new_name(), discovery="none")
    async with runtime as entered:
        assert entered is runtime
        assert runtime.peers() == []
    async with create_distributed_runtime(cluster=new_name(), discovery="none") as another:
        await within(another.publish_message("hi", DefaultTopicId()))


def test_states_persist_in_a_cluster_file_on_a_single_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)
    assert create_distributed_runtime(cluster="shop").config.state == default_url("shop")
    assert create_distributed_runtime(cluster="shop", state=None).config.state is None
    monkeypatch.setenv("ZMQAGENTS_STATE", "memory")
    assert create_distributed_runtime(cluster="shop").config.state is None


@pytest.fixture
def without_state(monkeypatch, tmp_path):
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.mark.usefixtures("without_state")
@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("settings", [{"cluster_key": make_key()}, {"seeds": ["tcp://10.0.0.5:7000"]}], ids=min)
async def test_persisted_type_is_refused_if_other_machines_may_join(settings, has_file):
    if has_file:
        file_of(default_url("shop")).touch()
    runtime = create_distributed_runtime(cluster="shop", **settings)
    with pytest.raises(ConfigError, match="agent type 'account' is persisted") as refused:
        await Account.register(runtime, "account", Account)
    for way_out in (default_url("shop"), "cluster", "memory"):
        assert f"ZMQAGENTS_STATE={way_out} " in str(refused.value)
    with pytest.raises(ConfigError, match="is persisted"):
        await Account().register_instance(runtime, agent("account"))


@pytest.mark.usefixtures("without_state")
async def test_persisted_class_behind_a_factory_is_refused_before_it_handles_a_call():
    with mock.patch.object(RuntimeConfig, "is_local", False):
        runtime = create_distributed_runtime(cluster=new_name(), listen="loopback", discovery="none")
    await runtime.register_factory("account", lambda: Account())  # noqa: PLW0108 - it hides the class
    async with runtime:
        with pytest.raises(ConfigError, match="is persisted"):
            await within(runtime.send_message(1, agent("account")))


@pytest.mark.usefixtures("without_state")
@pytest.mark.parametrize("state", ["memory", "cluster", "sqlite:{}/shop.db"])
async def test_each_way_out_lets_a_cluster_with_a_key_host_a_persisted_type(monkeypatch, tmp_path, state):
    monkeypatch.setenv("ZMQAGENTS_STATE", state.format(tmp_path))
    await Account.register(create_distributed_runtime(cluster="shop", cluster_key=make_key()), "account", Account)


@pytest.mark.usefixtures("without_state")
async def test_types_that_are_not_persisted_need_no_store_if_other_machines_may_join(caplog):
    runtime = create_distributed_runtime(cluster="shop", cluster_key=make_key(), placements={"account": "random"})
    await Echo.register(runtime, "echo", Echo)
    await Account.register(runtime, "account", Account)
    assert runtime.config.state is None
    assert not caplog.messages


async def test_warning_names_the_default_store_that_a_key_has_dropped(monkeypatch, caplog, tmp_path):
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file_of(default_url("shop")).touch()
    await Echo().register_instance(create_distributed_runtime(cluster="shop", cluster_key=make_key()), agent("echo"))
    assert f"ZMQAGENTS_STATE={default_url('shop')}" in caplog.text


async def test_states_are_in_memory_with_a_warning_if_no_directory_is_writable(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null")
    runtime = create_distributed_runtime()
    await Echo.register(runtime, "echo", Echo)
    assert runtime.config.state is None
    assert "Not a directory" in caplog.text


def test_grpc_url_is_warned_of_once(caplog, monkeypatch):
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)
    create_distributed_runtime(f"grpc://{new_name()}:50051")
    assert caplog.text.count("is treated as") == 1
