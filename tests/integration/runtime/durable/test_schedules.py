"""Reminders that workers declare at every start, through kills and through an export."""

from __future__ import annotations

import asyncio
import json

import pytest
from autogen_core import AgentId
from typer.testing import CliRunner

from tests.support.agents import Counter, agent
from tests.support.clusters import within
from tests.support.messages import Number
from zmqagents.cli.main import app

pytestmark = pytest.mark.integration

ENGINES = ["sqlite", *(pytest.param(engine, marks=pytest.mark.soak) for engine in ("redis", "postgresql"))]


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
async def test_occurrences_cut_off_by_a_kill_have_one_effect_although_they_are_declared_again(
    cluster, launch, engine_url
):
    client = await cluster.host()
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    killed = await launch("ticker", state=engine_url, hangs=True, **place)
    cut_off = {key: (await killed.report(key))["value"] for key in ("cron", "daily")}
    await killed.end()

    workers = [await launch("ticker", state=engine_url, **place) for _ in range(2)]
    await asyncio.gather(*(worker.report("started") for worker in workers))

    async def seen(key, count):
        while len(found := (await client.agent_save_state(AgentId("ticker", key)))["seen"]) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return found

    ticks = await within(seen("cron", 3))
    assert ticks[0] == cut_off["cron"]
    assert ticks == sorted(set(ticks))
    assert await within(seen("daily", 1)) == [cut_off["daily"]]
    assert [len(await client.reminders(AgentId("ticker", key))) for key in cut_off] == [1, 1]


async def test_cron_reminder_is_listed_exported_and_imported(cluster, tmp_path):
    async def state(*arguments):
        done = await asyncio.to_thread(CliRunner().invoke, app, ["state", *arguments])
        assert done.exit_code == 0, done.output
        return done.stdout

    source, target, export = f"sqlite://{tmp_path}/a.db", f"sqlite://{tmp_path}/b.db", tmp_path / "export.jsonl"
    host = await cluster.host(Counter, state=source)
    await host.remind(agent("counter"), Number(1), cron="0 2 1 1 *", timezone="Asia/Tokyo", name="yearly")
    before = await host.reminders(agent("counter"))
    await host.stop()
    export.write_text(await state("export", "--state", source))
    await state("import", str(export), "--state", target)
    [listed] = json.loads(await state("list", "--reminders", "--json", "--state", target))["reminders"]
    assert (listed["name"], listed["cron"], listed["timezone"]) == ("yearly", "0 2 1 1 *", "Asia/Tokyo")
    restored = await cluster.host(Counter, state=target)
    assert repr(await restored.reminders(agent("counter"))) == repr(before)
