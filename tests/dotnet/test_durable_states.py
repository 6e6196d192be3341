"""A durable agent's state is stored and read whole, or refused by the member's name and left as it was."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from autogen_core import AgentId

from tests.dotnet.ledgers import Site, new_site
from tests.dotnet.programs import MARKS
from tests.support.clusters import within
from tests.support.ledgers import Act
from tests.support.processes import Program
from tests.support.timeouts import DEADLINE_S
from zmqagents import SerializationError

pytestmark = [*MARKS, pytest.mark.slow]
each_library = pytest.mark.parametrize("library", ["hosting", "plain"])

CART = AgentId("cart", "ann")
UNREADABLE = {
    "renamed": ('{"sum":1.5,"lines":[]}', "State.sum"),
    "nested": ('{"total":1.5,"lines":[{"name":"tea","size":null}]}', r"State.lines\[0\].size"),
    "retyped": ('{"total":[1.5],"lines":[]}', "total"),
}
UNSTORABLE = {"CartWithGift": "(?i)lines", "CartWithHistory": "(?i)history"}


@pytest.fixture
async def site(tmp_path_factory, tmp_path) -> AsyncIterator[Site]:
    async with new_site(tmp_path_factory, tmp_path) as made:
        await made.start_caller()
        await made.python("sidecar")
        yield made


async def host(site: Site, library: str, state: str) -> Program:
    sharp = await site.sharp("none", library=library)
    assert await sharp.ask("register", type="cart", state=state) is None
    await site.caller.wait_for_agents("cart", timeout_s=DEADLINE_S)
    return sharp


async def change(site: Site, agent: AgentId = CART, **options: Any) -> Any:
    return await within(site.caller.send_message(Act("change"), agent, **options))


async def stored(site: Site, agent: AgentId = CART) -> str:
    return str((await within(site.caller.agent_save_state(agent)))["json"])


@each_library
async def test_added_member_survives_a_rolling_update_its_rollback_and_the_next_update(
    site: Site, library: str
) -> None:
    carts = [AgentId("cart", str(number)) for number in range(24)]
    visits = dict.fromkeys(carts, 100)
    rounds = 0

    async def change_all() -> set[bool]:
        """Check each response against all earlier ones, and return whether the new class gave it."""
        nonlocal rounds
        rounds += 1
        responses = await asyncio.gather(*(change(site, cart) for cart in carts))
        for cart, response in zip(carts, responses, strict=True):
            visits[cart] += "visits" in response
            total = f"{rounds / 10:.2f}"
            assert response in (total, f"{total} after {visits[cart]} visits")
        return {"visits" in response for response in responses}

    running = await host(site, library, "Cart")
    await change_all()
    for state in ("CartWithVisits", "Cart", "CartWithVisits"):
        successor = await host(site, library, state)
        while await change_all() != {False, True}:  # until the sidecar knows both versions
            assert rounds < 100
        await running.stop()
        running = successor
        assert await change_all() == {state == "CartWithVisits"}
    assert [json.loads(await stored(site, cart))["visits"] for cart in carts] == list(visits.values())


@each_library
async def test_state_that_would_lose_a_value_is_refused_by_the_members_name(site: Site, library: str) -> None:
    sharp = await host(site, library, "Cart")
    for key, (text, member) in UNREADABLE.items():
        cart = AgentId("cart", key)
        await within(site.caller.agent_load_state(cart, {"json": text}))
        with pytest.raises(SerializationError, match=member):
            await change(site, cart, message_id="order-1")
        assert await stored(site, cart) == text
        await sharp.log(f"{cart} refused a message")
    await within(site.caller.agent_load_state(cart, {"json": '{"total":1.5}'}))
    assert await change(site, cart, message_id="order-1") == "1.60"

    for state, member in UNSTORABLE.items():
        if refusal := await sharp.ask("register", type=state, state=state):
            assert refusal.startswith("ConfigException")
            assert member.removeprefix("(?i)") in refusal.lower()
            continue
        with pytest.raises(SerializationError, match=member):
            await change(site, AgentId(state, "ann"))
        assert await stored(site, AgentId(state, "ann")) == ""

    refusal = await sharp.ask("register", type="secret", state="CartWithSecret")
    assert refusal.startswith("ConfigException")
    assert "_discount" in refusal

    await sharp.ask("register", type="renamed", state="RenamedCart")
    await within(site.caller.agent_load_state(AgentId("renamed", "ann"), {"json": '{"total":1.5,"lines":[]}'}))
    assert await change(site, AgentId("renamed", "ann")) == "1.60"


async def test_hosting_keeps_extension_data_a_get_only_member_and_a_comparer(site: Site) -> None:
    await host(site, "hosting", "OpenCart")
    lines = [{"name": "tea", "size": 2}]
    await within(site.caller.agent_load_state(CART, {"json": json.dumps({"lines": lines, "stock": {"tea": 1}})}))
    assert await change(site) == "2"
    assert json.loads(await stored(site)) == {"lines": lines, "stock": {"tea": 2}}


async def test_hosting_loads_an_enum_without_a_name_and_refuses_an_unknown_name(site: Site) -> None:
    await host(site, "hosting", "SizedCart")
    assert [await change(site), await change(site)] == ["0", "0"]
    await within(site.caller.agent_load_state(CART, {"json": '{"size":"Large"}'}))
    assert await change(site) == "Large"
    await within(site.caller.agent_load_state(CART, {"json": '{"size":"Huge"}'}))
    with pytest.raises(SerializationError, match=r"enum Size .* Small, Large.*\$\.size"):
        await change(site)
    assert await stored(site) == '{"size":"Huge"}'
