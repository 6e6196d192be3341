"""A class that asks to be persisted, but won't be, gets one warning with the remedy."""

import pytest
from autogen_core import AgentId, RoutedAgent

from tests.support.mistakes import NOT_PERSISTED, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import persistent, placement


class Plain(RoutedAgent):
    def __init__(self):
        super().__init__("A cart")


class Saving(Plain):
    async def save_state(self):
        return {}


class Loading(Plain):
    async def load_state(self, state):
        pass


class Whole(Saving, Loading):
    pass


def cart(base, *decorators):
    cls = type("Cart", (base,), {})
    for decorate in decorators:
        cls = decorate(cls)
    return cls


async def by_class(runtime, cls):
    await cls.register(runtime, "cart", cls)


async def by_base_class(runtime, cls):
    await cls.__base__.register(runtime, "cart", cls)


async def by_factory(runtime, cls):
    await runtime.register_factory("cart", cls)


async def as_instances(runtime, cls):
    for key in "ab":
        await cls().register_instance(runtime, AgentId("cart", key))


@pytest.fixture
def warnings_of(wired, caplog):
    async def activate_two(cls, register=by_class, *, has_store=True):
        runtime = await wired.host(state=MemoryRecordStore(RecordData()) if has_store else None)
        await register(runtime, cls)
        for key in "ab":
            await runtime.agent_metadata(AgentId("cart", key))
        return caplog.messages

    return activate_two


@pytest.mark.parametrize("register", [by_class, by_base_class, by_factory, as_instances])
@pytest.mark.parametrize(
    ("cls", "missing"),
    [(cart(Plain, persistent()), "save_state and load_state"), (cart(Saving), "load_state"), (Loading, "save_state")],
)
async def test_missing_methods_are_named(warnings_of, register, cls, missing, caplog):
    [warning] = await warnings_of(cls, register)
    assert messages_named(caplog, NOT_PERSISTED) == [warning]
    assert f"'cart' is not persisted, so its agents restart empty: define {missing}, or" in warning


async def test_stateless_policy_is_named(warnings_of):
    [warning] = await warnings_of(cart(Whole, persistent(), placement("round_robin")))
    assert "place it by 'by_key'" in warning


@pytest.mark.parametrize(
    "cls",
    [
        Plain,
        cart(Whole, persistent()),
        cart(Saving, persistent(False)),
        cart(Plain, persistent(expire_s=60)),
        cart(Saving, placement("round_robin")),
    ],
)
async def test_class_that_is_persisted_or_does_not_ask_gets_no_warning(warnings_of, cls):
    assert await warnings_of(cls) == []


async def test_one_method_is_no_mistake_without_a_store(warnings_of):
    assert await warnings_of(Saving, has_store=False) == []
