"""The error for an absent instance is caught both as AutoGen's RuntimeError and as an UndeliverableException."""

import pickle

import pytest
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.unit.runtime.calls.test_absent_instances import GARAGE, machine
from zmqagents.runtime.serialization.failures import dump_failure, load_failure


@pytest.fixture
async def door(wired):
    door, garage = await machine(wired, "door"), await machine(wired, "garage")
    await garage.stop()
    return door


async def test_error_is_both_classes_under_its_earlier_name(door):
    with pytest.raises(RuntimeError, match="hosts the instance camera/garage") as raised:
        await door.send_message("call", GARAGE)
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert isinstance(error, RuntimeError)
        assert isinstance(error, UndeliverableException)
        assert (type(error).__name__, error.executed, str(error)) == ("AgentNotFound", False, str(raised.value))
    assert isinstance(load_failure(dump_failure(raised.value)), RuntimeError)


async def test_error_for_an_absent_type_is_no_runtime_error(door):
    with pytest.raises(UndeliverableException) as raised:
        await door.send_message("call", AgentId("microphone", "garage"))
    assert not isinstance(raised.value, RuntimeError)
