"""Decorators are read from the registered class. Those that a factory hides are refused, or get one warning."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import ConfigError, concurrency, idempotent, placement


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


class Unrepeatable(Repeatable):
    @rpc
    async def on_deposit(self, message: int, ctx: MessageContext) -> int:
        return message


def limited(**limits):
    return concurrency(**limits)(type("Limited", (Account,), {}))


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
        (limited(per_process=4), None, "@concurrency"),
        (limited(per_agent=2), Account, "@concurrency"),
        (Anywhere, None, "@placement"),
        (Repeatable, Locked, "@idempotent"),
        (placement("round_robin")(limited(per_minute=60)), None, "@concurrency and @placement"),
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


@pytest.mark.parametrize(
    ("actual", "expected", "hidden"),
    [
        (Locked, None, "per_agent=1"),
        (Locked, Account, "per_agent=1"),
        (limited(per_process=1), None, "per_process=1"),
        (limited(per_cluster=1), None, "per_cluster=1"),
        (Unrepeatable, Repeatable, "without @idempotent"),
    ],
)
async def test_class_that_could_give_a_wrong_result_is_always_refused(wired, actual, expected, hidden):
    runtime = await wired.host()
    classes = iter([expected or Account, actual, actual])
    await runtime.register_factory("account", lambda: next(classes)(), expected_class=expected)  # noqa: PLW0108
    await runtime.send_message(1, AgentId("account", "ann"))
    for _ in range(2):
        with pytest.raises(ConfigError, match=f"{hidden}.* expected_class={actual.__name__}"):
            await runtime.send_message(1, AgentId("account", "bob"))


async def test_setting_that_overrides_the_decorator_prevents_the_warning(wired, caplog):
    assert not await warnings_of(wired, caplog, Locked, concurrency={"account": {"per_agent": 1}})
