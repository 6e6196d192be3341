"""``useChat`` gets each source once, live and after a reload."""

import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.ai_sdk_clients import VERSIONS, ai_sdk_page
from zmqagents.conversations import Citation, InputRequest, TurnResponse, host

pytestmark = pytest.mark.slow

URL = "https://shop.example/returns"


async def respond(turn):
    if turn.input.answers is None:
        return TurnResponse(
            "You may.", requests=(InputRequest("r", "approval"),), citations=(Citation("Returns", URL),)
        )
    return TurnResponse("Done.", citations=(Citation("Again", URL), Citation("terms.pdf"), Citation(url=f"{URL}/2")))


@pytest.mark.parametrize("version", VERSIONS)
async def test_sources_arrive_once_across_an_approval(worker, serve, version):
    def sources():
        parts = [part for part in page.messages[-1]["parts"] if "sourceId" in part]
        return [(part["type"], part.get("title"), part.get("url")) for part in parts]

    await host(worker, PlainAgent(respond, "clerk"), adapter=PlainAdapter)
    cited = [("source-url", "Returns", URL), ("source-document", "terms.pdf", None), ("source-url", None, f"{URL}/2")]
    async with ai_sdk_page(version, (await serve(conversations=["clerk"])).base_url) as page:
        await page.open("clerk")
        await page.send("May I?")
        assert sources() == cited[:1]
        shown = await page.decide()
        assert (page.error, page.requests, sources()) == (None, ["POST"], cited)
        assert (await page.reload(), sources()) == (shown, cited)
