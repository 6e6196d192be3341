"""What a retry needs survives an export and an import, on each built-in store."""

import json

import pytest
import redis

from tests.support.agents import Counter, agent
from tests.support.clusters import new_cluster, within
from tests.support.messages import Number
from zmqagents.cli.backup import export_states, load_export
from zmqagents.cli.store import StoreTarget
from zmqagents.errors import StoreError
from zmqagents.runtime.schema import RECEIPT, RECEIPTS
from zmqagents.state import OUTCOMES_KEPT_S, Change
from zmqagents.state.records import StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration


@pytest.fixture(params=["sqlite", "redis", "postgresql"])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite://{tmp_path}/first.db"
    return request.getfixturevalue(f"{request.param}_server").fresh_url()


@pytest.fixture
def other(tmp_path):
    return f"sqlite://{tmp_path}/other.db"


@pytest.fixture
def move(tmp_path):
    async def move(source, target, prefix=""):
        """Return the counts of the import, and the lines of the export."""
        file = tmp_path / "export.jsonl"
        await export_states(StoreTarget(source, None), prefix, str(file))
        _, counts = await load_export(StoreTarget(target, None), str(file), partial=False, max_line_chars=1 << 20)
        return counts, list(map(json.loads, file.read_text().splitlines()))

    return move


def opened(url):
    return StoreTarget(url, None).opened(new=True)


async def debit(url, *message_ids):
    async with new_cluster() as cluster:
        host = await cluster.host(Counter, state=url)
        calls = (host.send_message(Number(5), agent("counter"), message_id=name) for name in message_ids)
        return [(await within(call)).value for call in calls]


async def test_retry_after_an_export_gets_the_stored_outcome(url, other, move):
    assert await debit(url, "first") == [5]
    await move(url, other)
    assert await debit(other, "first", "second") == [5, 10]


async def test_retry_after_an_import_gets_the_stored_outcome(url, other, move):
    assert await debit(other, "first") == [5]
    await move(other, url)
    assert await debit(url, "first", "second") == [5, 10]


async def write_outcomes(url, outcomes):
    async with opened(url) as (store, _):
        rows = await store.claim(list(outcomes))
        assert all(await store.commit([Change(row.key, row.version, None, outcomes[row.key]) for row in rows]))
        await store.claim(["cart/gone"])
        await store.forget(["cart/gone"])  # which leaves a marker among the outcomes of a server
        await store.claim(["cart/gone"])


async def test_all_outcomes_of_a_prefix_travel_byte_for_byte(url, other, move):
    outcomes = {f"cart/{number}": {"ü\0/ id": b"\xff\0"} for number in range(70)}
    outcomes["cart/busy"] = {str(number): bytes([number % 256]) * 100 for number in range(700)}
    await write_outcomes(url, {**outcomes, "carts/1": {"id": b"x"}, "bank/1": {"id": b"x"}})
    counts, _ = await move(url, other, "cart/")
    assert counts == {"agents": 0, "reminders": 0, "outcomes": 770}
    async with opened(other) as (store, _):
        found = {(key, name): value async for key, name, value, _ in store.list_outcomes("", 64)}
    assert found == {(key, name): value for key, some in outcomes.items() for name, value in some.items()}


async def test_outcome_is_a_receipt_that_expires_for_a_release_that_does_not_know_it(url, other, move):
    await write_outcomes(url, {"cart/1": {"id": b"x"}})
    _, [line] = await move(url, other, "cart/")
    assert (RECEIPT.agent_in(line["record"]["key"]), line["record"]["queue"]) == ("cart/1", RECEIPTS.name)
    async with opened(url) as (store, _):
        await store.open()
        assert 0 < line["record"]["due_ms"] - store.now_ms() <= 2_000 * OUTCOMES_KEPT_S


async def test_receipt_of_an_event_keeps_its_expiry(url, other, move):
    key = RECEIPT.of("cart/1") + "token"
    async with opened(url) as (store, _):
        await store.transact([Transaction([Write(key, None, StoredRecord(key, 1, RECEIPTS.name, 2 << 40, b""))])])
    await move(url, other, "cart/")
    async with opened(other) as (store, _):
        [receipt] = await store.get_records([key])
    assert (receipt.queue, receipt.due_ms) == (RECEIPTS.name, 2 << 40)


async def test_expired_outcome_is_not_exported(tmp_path, other, move, monkeypatch):
    monkeypatch.setattr("zmqagents.state.sqlite_tables.OUTCOMES_KEPT_S", -5)
    monkeypatch.setattr("zmqagents.state.sqlite_tables.PURGE_OUTCOMES", "SELECT ?, {}")
    await write_outcomes(other, {"cart/1": {"id": b"x"}})
    counts, _ = await move(other, f"sqlite://{tmp_path}/third.db")
    assert "outcomes" not in counts


async def test_redis_user_needs_hscan_only_if_there_are_outcomes(redis_server, other, move):
    url = redis_server.fresh_url()
    restricted = url.replace("//", "//exporter:PASSWORD@", 1)
    with redis.Redis.from_url(redis_server.url) as admin:
        admin.execute_command("ACL SETUSER", "exporter", "on", ">PASSWORD", "~*", "+@all", "-hscan")
    await write_outcomes(url, {"cart/1": {}})
    await move(restricted, other)
    await write_outcomes(url, {"cart/1": {"id": b"x"}})
    with pytest.raises(StoreError, match="outcomes are listed with HSCAN"):
        await move(restricted, other)
