"""A real Prometheus on loopback, with the alert rules of examples/deploy."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

import httpx
import psutil
import yaml

from tests.deploy.files import DEPLOY
from tests.support.databases import Server
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S

RULES = {
    rule["alert"]: rule
    for group in yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"]
    for rule in group["rules"]
}
WINDOW_SCRAPES = 8  # so that a rate survives some failed scrapes on a busy machine


def shortened(rule: dict, window_s: int, for_s: int) -> dict:
    """The rule with seconds in place of its minutes. Thresholds stay, except those for an age."""
    expr = re.sub(r"\b\d+m\b", f"{window_s}s", rule["expr"])
    expr = re.sub(r"(_age_seconds\) > )\d+", rf"\g<1>{for_s}", expr)
    return rule | {"expr": expr} | ({"for": f"{for_s}s"} if "for" in rule else {})


class Prometheus(Server):
    """Scrapes the pages that ``watch`` names. With ``for_s=None``, the rules are exactly those that are shipped."""

    def __init__(self, *, scrape_s: int = 1, for_s: int | None = 2) -> None:
        self._program = require_tool("prometheus")
        super().__init__()
        self.window_s = WINDOW_SCRAPES * scrape_s
        self._url = ""
        self._targets: set[str] = set()
        rules = [rule if for_s is None else shortened(rule, self.window_s, for_s) for rule in RULES.values()]
        settings = {
            "global": {"scrape_interval": f"{scrape_s}s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.json"],
            "scrape_configs": [{"job_name": "shop", "file_sd_configs": [{"files": ["targets.json"]}]}],
        }
        (self.folder / "rules.json").write_text(json.dumps({"groups": [{"name": "zmqagents", "rules": rules}]}))
        (self.folder / "settings.json").write_text(json.dumps(settings))
        self._write_targets()

    def fresh_url(self) -> str:
        return self._url

    def command(self) -> list[str]:
        files = f"--config.file={self.folder}/settings.json", f"--storage.tsdb.path={self.folder}/data"
        return [self._program, *files, "--web.listen-address=127.0.0.1:0"]

    def answers(self) -> bool:
        if "Server is ready" not in (self.folder / "log").read_text():
            return False
        [port] = {one.laddr.port for one in self.processes()[0].net_connections() if one.status == psutil.CONN_LISTEN}
        self._url = f"http://127.0.0.1:{port}/api/v1"
        return True

    def watch(self, page: str) -> None:
        self._targets.add(urlsplit(page).netloc)
        self._write_targets()

    def forget(self, page: str) -> None:
        self._targets.remove(urlsplit(page).netloc)
        self._write_targets()

    def _write_targets(self) -> None:
        (self.folder / "new").write_text(json.dumps([{"targets": sorted(self._targets)}]))
        (self.folder / "new").replace(self.folder / "targets.json")

    async def _get(self, path: str, **parameters: str) -> dict:
        # There is no TLS, and loading the certificates would cost more than the query.
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=DEADLINE_S) as http:
            response = await http.get(f"{self._url}/{path}", params=parameters)
        assert response.is_success, response.text
        return response.json()["data"]

    async def values(self, query: str, label: str = "instance") -> dict[str, float]:
        """The query's result, by one label."""
        series = (await self._get("query", query=query))["result"]
        return {one["metric"].get(label, ""): float(one["value"][1]) for one in series}

    async def firing(self) -> dict[str, str]:
        """The summary of each alert that fires now."""
        alerts = [alert for alert in (await self._get("alerts"))["alerts"] if alert["state"] == "firing"]
        return {alert["labels"]["alertname"]: alert["annotations"]["summary"] for alert in alerts}

    async def have_fired(self) -> set[str]:
        return set(await self.values('count_over_time(ALERTS{alertstate="firing"}[1h])', "alertname"))

    async def scraped(self, times: int = 1) -> None:
        """Return once each page has been scraped that often from now on."""
        query = "sum_over_time(up[1h])"
        before = await self.values(query)

        async def is_done() -> bool:
            counts = await self.values(query)
            return all(counts.get(target, 0) >= before.get(target, 0) + times for target in self._targets)

        await self.until(is_done)

    async def until(self, condition: Callable[[], Awaitable[object]]) -> None:
        """Return once the condition holds. AssertionError past the deadline."""
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + DEADLINE_S + self.window_s
        while not await condition():
            assert now_s() < until_s, f"firing: {await self.firing()}, up: {await self.values('up')}"
            await asyncio.sleep(0.25)
