"""``python -m tests.deploy.customer URL HOST TOKEN_FILE``: opens the chat page, and has an order refunded."""

import asyncio
import sys
from pathlib import Path

import httpx

from tests.support.timeouts import DEADLINE_S
from tools.chaos_program.day.people import Browser
from tools.deploy_test_program.inside.shopper import get_refund


async def main(url: str, host: str, tokens: dict[str, str]) -> None:
    async with httpx.AsyncClient(base_url=url, headers={"host": host}, timeout=DEADLINE_S, trust_env=False) as http:
        assert (await http.get("/")).headers["content-type"].startswith("text/html")
        assert (await http.get("/approvals")).status_code == 401
        await get_refund(Browser(http, tokens["ann"]), Browser(http, tokens["boss"]), order=17)


if __name__ == "__main__":
    url, host, token_file = sys.argv[1:]
    asyncio.run(main(url, host, dict(line.split()[:2] for line in Path(token_file).read_text().splitlines())))
