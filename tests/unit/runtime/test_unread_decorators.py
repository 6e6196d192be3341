"""Decorators are read from the registered class. Those of another class that a factory returns get one warning."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import concurrency, idempotent, placement


class Account(RoutedAgent):
    def __init__(self):
        super().__init__("An account")

    @rpc
    async def on_deposit(self, message: int, ctx: MessageContext) -> int:
        return message


@concurrency(per_agent=1)
class Locked(Account):
    pass


class Savings(Locked):
    pass


@placement("round_robin")
class Anywhere(Account):
    pass


@placement("by_key")
class AsUsual(Account):
    pass


class Repeatable(Locked):
    @idempotent
    @rpc
    async def on_deposit(self, message: int, ctx: MessageContext) -> int:
        return message


class Misplaced(Account):
    @idempotent
    def audit(self):
        pass


async def warnings_of(wired, caplog, actual, expected=None, **settings):
    async def create():
        return actual()

    runtime = await wired.host(**settings)
    await runtime.register_factory("account", create, expected_class=expected)
    assert [await runtime.send_message(1, AgentId("account", key)) for key in ("ann", "bob")] == [1, 1]
    return [text for text in caplog.messages if "ignores" in text]


@pytest.mark.parametrize(
    ("actual", "expected", "names"),
    [
        (Locked, None, "@concurrency"),
        (Locked, Account, "@concurrency"),
        (Anywhere, None, "@placement"),
        (Repeatable, Locked, "@idempotent"),
        (Repeatable, None, "@concurrency and @idempotent"),
    ],
)
async def test_one_warning_names_the_decorators_and_the_remedy(wired, caplog, actual, expected, names):
    [warning] = await warnings_of(wired, caplog, actual, expected)
    assert warning.startswith(f"agent type 'account' ignores {names} of {actual.__name__}: ")
    assert "expected_class=" in warning


@pytest.mark.parametrize(
    ("actual", "expected"), [(Account, None), (Locked, Locked), (Savings, Locked), (AsUsual, None), (Misplaced, None)]
)
async def test_class_that_would_change_nothing_gets_no_warning(wired, caplog, actual, expected):
    assert not await warnings_of(wired, caplog, actual, expected)


async def test_setting_that_overrides_the_decorator_prevents_the_warning(wired, caplog):
    assert not await warnings_of(wired, caplog, Locked, concurrency={"account": {"per_agent": 1}})
