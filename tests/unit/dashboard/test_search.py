"""The filters of the dashboard's lists, with a host of this release and with one that lacks the newer filters."""

import pytest
from autogen_core import AgentId
from msgspec.structs import replace

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support import phases
from tests.support.clusters import within
from tests.unit.dashboard import test_listing as stored
from tests.unit.dashboard import test_server as server
from tests.unit.dashboard.test_server import listed
from tests.unit.runtime.durable.steps.scripts import Actor, reach, script
from zmqagents import conversations, wait_for_signal
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.inspection import listing
from zmqagents.runtime.inspection.reports import ListRequest
from zmqagents.runtime.runtime import internals_of

url, host, log, connect = server.url, server.host, server.log, server.connect

SECRET = "salary"


@pytest.fixture(params=["current", "0.13.0"])
def release(request, monkeypatch):
    """A host of 0.13.0 ignores the members of a request that it doesn't know."""
    read = listing.list_page

    def as_released(store, asked, **options):
        known = {name: getattr(asked, name) for name in ("subject", "state", "agent", "text", "after", "limit", "user")}
        return read(store, ListRequest(**known), **options)

    if request.param == "0.13.0":
        monkeypatch.setattr(listing, "list_page", as_released)


@script
async def kettle(agent):
    await wait_for_signal("refund", approvers="managers", text=f"Refund the\nkettle of customer {agent.id.key}?")


async def respond(turn):
    if turn.input.text == "owner":
        return await conversations.ask(f"What is your {SECRET}?")
    return str(await conversations.ask("Pay the plumber?", kind="approval", arguments={"zł": 975}, approvers="clerks"))


async def waiting(host, key, **options):
    await reach(await host.submit(f"{kettle} {SECRET}", AgentId("actor", key), **options), "waiting")


async def asked(host, key, text):
    return (await within(conversations.Conversation(host, "plain", key).send(text))).requests[0]


async def agents(client, subject, **filters):
    found = (await listed(client, subject, **filters))["listing"]
    assert (found["count"], found["next"]) == (len(found["messages"] + found["requests"]), None)
    return sorted(item["agent"] for item in found["messages"] + found["requests"])


@pytest.mark.usefixtures("release")
async def test_agent_in_quotes_matches_exactly_in_every_list(host, connect):
    await Actor.register(host, "actor2", Actor)
    await conversations.host(host, PlainAgent(respond), adapter=PlainAdapter)
    for agent in (AgentId("actor", "c1"), AgentId("actor", "c11"), AgentId("actor2", "c1")):
        await reach(await host.submit(kettle, agent), "waiting")
        await host.remind(agent, kettle, name="later", in_s=3_600)
        dead = stored.job("dead", str(agent), body=b"")
        await internals_of(host).records().put(phases.after(dead, t.GivenUp("unreadable"), now_ms=stored.NOW_MS))
    for key in ("c1", "c11"):
        await asked(host, key, "owner")
    async with connect() as client:
        for subject, more in (("runs", {"state": "waiting"}), ("approvals", {}), ("dead", {}), ("schedules", {})):
            assert await agents(client, subject, agent='"actor/c1"', **more) == ["actor/c1"]
            assert await agents(client, subject, agent="actor/c1", **more) == ["actor/c1", "actor/c11"]
            for agent_type in ('"actor"', "actor/"):
                assert await agents(client, subject, agent=agent_type, **more) == ["actor/c1", "actor/c11"]
        assert await agents(client, "approvals", agent='"plain/c1"') == ["plain/c1"]
        assert await agents(client, "approvals", agent='"plain/c"') == []


@pytest.mark.usefixtures("release")
async def test_search_goes_on_past_pages_without_a_match(host, connect):
    for key in ("c1", "c11", "c12", "c13", "c14"):
        await waiting(host, key)
    async with connect(allow_actions=True) as client:
        assert await agents(client, "runs", agent='"actor/c1"', limit=2) == ["actor/c1"]
        assert await agents(client, "approvals", text="customer c14", limit=2) == ["actor/c14"]


@pytest.mark.usefixtures("release")
async def test_search_of_approvals_matches_all_that_a_card_shows(host, connect):
    await conversations.host(host, PlainAgent(respond), adapter=PlainAdapter)
    await waiting(host, "c1", job_id="order-17", user="zoe")
    request = await asked(host, "k", "pay")
    async with connect(allow_actions=True) as client:
        ids = {one["agent"]: one["id"] for one in (await listed(client, "approvals"))["listing"]["requests"]}
        for text in ("The Kettle", "ZOE", "managers", "actor/c1", "order-17", "actor/c1 order-17", ids["actor/c1"]):
            assert await agents(client, "approvals", text=text) == ["actor/c1"], text
        for text in ("plumber", '"zł": 975', "clerks", "plain/k", ids["plain/k"], request.id):
            assert await agents(client, "approvals", text=text) == ["plain/k"], text
        assert await agents(client, "approvals", text=ids["actor/c1"][:4]) == []  # no card shows that


@pytest.mark.parametrize(
    ("options", "with_secret", "with_text"),
    [
        ({}, [], []),
        ({"allow_actions": True}, [], ["actor/c1"]),
        ({"show_payloads": True}, ["actor/c1", "plain/k"], ["actor/c1"]),
    ],
)
async def test_search_of_approvals_matches_nothing_that_is_hidden(host, connect, options, with_secret, with_text):
    await conversations.host(host, PlainAgent(respond), adapter=PlainAdapter)
    await waiting(host, "c1")
    await asked(host, "k", "owner")
    async with connect(**options) as client:
        assert await agents(client, "approvals", text=SECRET) == with_secret
        assert await agents(client, "approvals", text="kettle") == with_text


@pytest.mark.usefixtures("release")
async def test_search_by_id_matches_only_ids(host, connect):
    await waiting(host, "a", job_id="c1")
    await waiting(host, "c1", job_id="other")
    async with connect() as client:
        assert await agents(client, "runs", id="c1") == ["actor/a"]


# -- what a host reads


async def test_exact_agent_is_listed_at_once_among_many_with_its_prefix():
    others = [stored.failed(str(number), f"shop/c1{number}") for number in range(2 * listing.BUDGET)]
    store = stored.CountingStore(stored.records_of([stored.failed("own", "shop/c1", stored.NOW_MS - 1), *others]))
    [page] = await stored.pages(store, ListRequest("runs", agent="shop/c1", is_exact=True))
    assert ([one.id for one in page.messages], page.scanned) == (["own"], 1)


async def test_search_by_id_finds_the_oldest_job_and_reads_no_other_message(monkeypatch):
    async def add_contents(store, job, summary, *, with_preview):
        read.append(job.id)
        return 0

    read = []
    monkeypatch.setattr(listing, "add_contents", add_contents)
    jobs = [stored.failed(str(age), f"shop/{age}", stored.NOW_MS - age) for age in range(2 * listing.BUDGET)]
    store = stored.CountingStore(stored.records_of(jobs))
    request, found = ListRequest("runs", id=jobs[-1].id, text=jobs[-1].id), []
    while request is not None:
        page = await listing.list_page(store, request, with_previews=True)
        found += [one.id for one in page.messages]
        request = page.next and replace(request, after=page.next)
    assert found == read == [jobs[-1].id]
