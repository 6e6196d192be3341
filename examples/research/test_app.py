"""Kills the worker at every point of a research job, and checks that one mail is sent. Run it with: pytest"""

import app
import pytest
from autogen_core import AgentId
from scripted import scripted_model

from zmqagents import ZmqAgentRuntime
from zmqagents.testing import AgentCluster, crash_test, effect

pytest_plugins = ["zmqagents.testing"]  # lists the crashes that were tried


def fake_fetch_results(query: str) -> str:
    return effect("search", query, may_repeat=True, apply=lambda: f"All about the {query}.")


def fake_send_mail(report: str, idempotency_key: str | None = None) -> None:
    effect("mail", report, key=idempotency_key, apply=lambda: print("Mailing", report))


async def report_on_tea(runtime: ZmqAgentRuntime, _: AgentCluster) -> None:
    job = await runtime.submit("tea", AgentId("reports", "ann"), job_id="tea")
    assert "All about the prices of tea." in await job.result()


async def test_research_survives_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "model", scripted_model)  # also once the app has a real one
    monkeypatch.setattr(app, "fetch_results", fake_fetch_results)
    monkeypatch.setattr(app, "send_mail", fake_send_mail)
    await crash_test(app.setup, report_on_tea)
