"""An attached file reaches the model through each real client, or the host warns."""

import base64
from contextlib import suppress

import pytest

pytest.importorskip("agent_framework")

from agent_framework.exceptions import ChatClientException

from tests.integration.conversations import real_clients
from tests.support.strict_provider import StrictProvider
from zmqagents.conversations import Conversation, File, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TEXTS = [File("text/csv", b"teapot,4711", name="orders.csv"), File("application/json", b"[8, 15, 4711]")]
OTHERS = [
    File("text/plain", "Café noir".encode("latin-1")),
    File("application/pdf", b"%PDF-1.7 tea"),
    File("application/pdf", url="https://files.invalid/a.pdf"),
    File("text/html", url="https://files.invalid/a.html"),
    *(File(kind, b"some content") for kind in ("image/png", "audio/mpeg", "audio/ogg", "video/mp4")),
]


@pytest.fixture
async def provider():
    provider = StrictProvider()
    yield provider
    await provider.close()


def agent_at(provider, api):
    agent = real_clients.agent_framework(api, provider.url, *real_clients.Shop(None, provider).tools())
    agent.name = api
    return agent


def copies_in(prompt, file):
    if file.url:
        return prompt.count(file.url)
    encoded = {encode(file.content) for encode in (base64.b64encode, base64.urlsafe_b64encode)}
    return sum(map(prompt.encode().count, [file.content, *encoded]))


@pytest.mark.parametrize("api", real_clients.APIS[real_clients.agent_framework])
async def test_file_either_arrives_or_is_reported(there, provider, caplog, api):
    await host(there, agent_at(provider, api), name="shop")
    for number, file in enumerate(TEXTS + OTHERS):
        caplog.clear()
        with suppress(ChatClientException):  # the provider refuses a file part in a message of its own
            await Conversation(there, "shop", str(number)).send("Read this.", files=[file])
        assert file != TEXTS[0] or not provider.refusals
        outcome = copies_in(provider.prompts[number], file), caplog.text.count("drops an attached")
        assert outcome in ([(1, 0)] if file in TEXTS else [(1, 0), (0, 1)]), file


async def test_each_agent_of_a_workflow_gets_the_text_also_in_the_next_turn(there, provider, caplog):
    builder = pytest.importorskip("agent_framework_orchestrations").ConcurrentBuilder
    agents = [agent_at(provider, api) for api in ("messages", "contents")]
    await host(there, lambda: builder(participants=agents).build().as_agent(), name="shop")
    chat = Conversation(there, "shop", "ann")
    await (await chat.submit("Read this.", files=[TEXTS[0], OTHERS[1]])).result()
    assert [copies_in(prompt, TEXTS[0]) for prompt in provider.prompts] == [1, 1]
    await chat.send("Again.")
    assert [copies_in(prompt, TEXTS[0]) > 0 for prompt in provider.prompts[2:]] == [True, True]
    assert caplog.text.count("AnthropicClient drops an attached file of the type 'application/pdf'") == 1
