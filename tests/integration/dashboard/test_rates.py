"""Each rate on the Cluster tab covers the time that its heading names."""

import json

import pytest
from playwright.async_api import expect

from tests.integration.dashboard import test_live_cluster as live

pytestmark = [pytest.mark.integration, pytest.mark.slow]

address, page = live.address, live.page


@pytest.fixture
def options():
    return []


def sample(second, count):
    handled = [{"kind": "call", "to": "shop", "message": "Order", "count": count}]
    figures = {"now_ms": 1_000 * second, "cpu_s": 0, "handled": handled}
    process = {"process": "worker", "node": "n", "state": "up", "path": "", "types": ["shop"], "figures": figures}
    return f"data: {json.dumps({'cluster': 'c', 'at_ms': 1_000 * second, 'processes': [process]})}\n\n"


async def test_agent_types_show_the_mean_rate_of_their_30_seconds(page):
    expect.set_options(timeout=live.SHOWN_MS)
    samples = sample(1, 0) + sample(26, 60) + sample(31, 60)
    await page.route("**/looks?*", lambda route: route.fulfill(content_type="text/event-stream", body=samples))
    await page.reload()
    await expect(page.locator("table.types")).to_contain_text("shop")
    headings = await page.locator("table.types th").all_text_contents()
    await expect(page.locator("table.types td").nth(headings.index("msg/s"))).to_have_text("2")
