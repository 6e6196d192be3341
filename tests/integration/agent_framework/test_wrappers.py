"""The wrappers of Agent Framework's functions, when a release changes how those are called."""

from types import SimpleNamespace

import pytest

pytest.importorskip("agent_framework")

from zmqagents.agent_framework.compat import intercept, named_arguments

pytestmark = pytest.mark.integration


@pytest.fixture
def module():
    module = SimpleNamespace(invoke=lambda call, added, *, strict: f"{call} {added} {strict}")
    intercept(module, "invoke", lambda turn, invoke: f"{invoke()} in a turn, with {named_arguments(invoke)['added']}")
    return module


def test_wrapper_only_passes_on_its_arguments_outside_a_turn(module):
    assert module.invoke("pay", 7, strict=True) == "pay 7 True"


async def test_wrapper_finds_a_positional_argument_by_name(hosted, module):
    async def respond(turn):
        return module.invoke("pay", 7, strict=True)

    assert (await (await hosted(respond)).send("Pay")).text == "pay 7 True in a turn, with 7"
