"""An error inside a stream counts as the HTTP status that it stands for. The clients are real."""

import asyncio
from contextlib import aclosing, suppress

import openai
import pytest

pytest.importorskip("agent_framework")


from tests.integration.conversations import real_clients
from tests.integration.conversations.test_provider_errors import BACKOFF_S, pause_s, recipe
from tests.support.clusters import within
from tests.support.strict_provider import _STALL, ANSWER, HALFWAY, StrictProvider, _framed
from zmqagents import Retry
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

HANG_UP = {}
PAIRS = [(build, api) for build, apis in real_clients.APIS.items() for api in apis]
SDKS = {"completions": "openai", "responses": "openai", "messages": "anthropic"}
WRAPPERS = {real_clients.pydantic_ai: "pydantic_ai.exceptions", real_clients.langgraph: "langchain_core.exceptions"}


class FailingProvider(StrictProvider):
    """A reply may also be ``HANG_UP`` or an event, which ends a stream after its first text."""

    aclose = StrictProvider.close

    async def _serve(self, reader, writer):
        self._reader = reader
        await super()._serve(reader, writer)

    async def _answer(self, path, body):
        if not (self.replies and isinstance(self.replies[0], dict)):
            return await super()._answer(path, body)
        event, self.replies[0] = self.replies[0], HALFWAY
        status, media_type, text = await super()._answer(path, body)
        self._reader.feed_eof()
        return status, media_type, text.partition(_STALL)[0] + _framed(event) if event else text


def events(api, status, code=None):
    """Each form in which the API reports this status inside a stream."""
    code = code or {400: "invalid_prompt", 429: "rate_limit_exceeded", 500: "server_error"}[status]
    kind = {400: "invalid_request_error", 429: "rate_limit_error", 500: "overloaded_error"}[status]
    error = {"code": code, "message": "Sorry"}
    failed = {"id": "r", "created_at": 1, "model": "m", "output": [], "status": "failed", "error": error}
    return {
        "completions": [{"error": error}, {"error": {**error, "code": status}}],
        "responses": [{"type": "error", **error}, {"type": "response.failed", "response": failed}, {"error": error}],
        "messages": [{"type": "error", "error": {"type": kind, "message": "Sorry"}}],
        "contents": [{"error": {**error, "code": status}}],
    }[api]


@pytest.fixture
async def shop(there, build, api):
    async with aclosing(FailingProvider()) as provider:
        shop = real_clients.Shop(Conversation(there, "shop", "ann"), provider)
        fields = {"model_client_stream": True} if build is real_clients.agentchat else {}
        await host(there, lambda: build(api, provider.url, *shop.tools(), **fields), name="shop", keep_failed=True)
        yield shop


async def is_retried(shop, event, classes):
    shop.provider.replies[:] = [event]
    turn = await shop.chat.submit("Hi", retry=Retry(on=classes, backoff_s=BACKOFF_S))
    waits = await within(pause_s(turn)) is not None
    await turn.cancel()
    return waits


@pytest.mark.parametrize(
    ("build", "api", "module"),
    [(build, api, module) for build, api in PAIRS for module in (SDKS.get(api), WRAPPERS.get(build)) if module],
)
async def test_recipe_retries_all_but_a_bad_request(shop, build, api, module):
    real_clients.require_recent(build)
    for status in (400, 429, 500):
        for event in events(api, status):
            assert await is_retried(shop, event, recipe(module)) == (status != 400), event


@pytest.mark.parametrize(("build", "api"), [(real_clients.openai_agents, "completions")])
async def test_error_keeps_its_own_class_and_matches_no_other_status(shop, there, api):
    overload = events(api, 500)[0]
    assert await is_retried(shop, overload, openai.APIError)
    assert not await is_retried(shop, overload, openai.RateLimitError)
    there.register_exception(openai.APIError, openai.InternalServerError)
    [error] = await asyncio.gather((await shop.submit(overload)).result(), return_exceptions=True)
    assert isinstance(error, openai.APIError)
    assert not isinstance(error, openai.InternalServerError)


@pytest.mark.parametrize("hangs_up", [False, True])
@pytest.mark.parametrize(
    ("build", "api"), [pytest.param(*pair, marks=() if "messages" in pair else pytest.mark.soak) for pair in PAIRS]
)
async def test_outage_costs_a_kept_turn_no_result(shop, api, hangs_up):
    outage = HANG_UP if hangs_up else events(api, 500)[0]
    for replies in ([["pay"], outage], [outage]):
        turn = await shop.submit(*replies)
        with suppress(Exception):
            await within(turn.result())
        assert (await turn.status()).state == "failed"
    assert (await within((await shop.submit()).result())).text == ANSWER
    assert "Receipt 4711" in shop.provider.prompts[-1]


@pytest.mark.parametrize(("build", "api"), [pair for pair in PAIRS if "responses" in pair])
async def test_other_codes_for_429_and_503_are_retried_too(shop, build, api):
    real_clients.require_recent(build)
    for code in ("too_many_requests", "service_unavailable", "service_unavailable_error"):
        for event in events(api, 429, code):
            assert await is_retried(shop, event, recipe("openai")), event
