"""A CSV as Excel saves it reaches the model through each real client, or somebody is told how to save it."""

import base64
import codecs
import json
import re

import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.support.clusters import within
from tests.support.strict_provider import StrictProvider
from zmqagents.conversations import Conversation, File, host
from zmqagents.conversations.text_files import advice_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ROWS = "name;price\r\nMüller;3 €\r\n"
READABLE = [
    File("text/csv", ROWS.encode("utf-8-sig"), name="prices.csv"),
    File("text/plain", codecs.BOM_UTF16_LE + ROWS.encode("utf-16-le"), name="prices.txt"),
    File("text/csv; charset=windows-1252", ROWS.encode("cp1252"), name="prices.csv"),
]
UNKNOWN = File("text/plain", ROWS.encode("cp1252"), name="prices.txt")

each_client = pytest.mark.parametrize(
    ("framework", "api"),
    [
        pytest.param(framework, api, marks=[] if api == "completions" else pytest.mark.soak)
        for framework, apis in real_clients.APIS.items()
        for api in apis
    ],
)


@pytest.fixture
async def provider():
    provider = StrictProvider()
    yield provider
    await provider.close()


async def open_shop(runtime, provider, framework, api, **fields):
    await host(runtime, lambda: framework(api, provider.url, *Shop(None, provider).tools(), **fields), name="shop")


def text_in(prompt):
    """Returns a request's strings, and its Base64 parts as a provider would read them."""
    encoded = re.findall(r'(?:base64,|"data": ?")([\w+/=-]+)"', prompt)
    parts = [base64.b64decode(text.replace("-", "+").replace("_", "/")) for text in encoded]
    texts = [part.decode(errors="replace") for part in parts]
    return " ".join([json.dumps(json.loads(prompt), ensure_ascii=False).replace("\\r\\n", "\r\n"), *texts])


@each_client
async def test_file_with_a_mark_or_a_charset_reaches_the_model_in_every_turn(there, provider, framework, api):
    await open_shop(there, provider, framework, api)
    is_plain_only = (framework, api) == (real_clients.pydantic_ai, "messages")  # it raises for any other text type
    for number, file in enumerate(READABLE[1:2] if is_plain_only else READABLE):
        chat = Conversation(there, "shop", str(number))
        await within((await chat.submit("Add these up.", files=[file])).result())
        await chat.send("Again.")
        assert [text_in(prompt).count(ROWS) for prompt in provider.prompts[-2:]] == [1, 1], file
        assert (await chat.history())[0].files == (file,)


@each_client
async def test_user_or_model_is_told_to_save_a_file_of_an_unknown_encoding(there, provider, framework, api):
    await open_shop(there, provider, framework, api)
    try:
        await within((await Conversation(there, "shop", "ann").submit("Add these up.", files=[UNKNOWN])).result())
        told = provider.prompts
    except ValueError as error:
        told = [str(error), advice_of(error)]
    assert told
    assert all(re.search(r"prices\.txt.*save it as UTF-8", text) for text in told)


async def test_pydantic_ai_gives_its_own_code_the_original_bytes(there, provider):
    seen = []

    def instructions(ctx):
        seen.append(ctx.prompt[1].data)
        return "Add."

    async def ignore_events(_, events):  # with a handler, the run itself streams
        async for _ in events:
            pass

    agent = real_clients.pydantic_ai("completions", provider.url, *Shop(None, provider).tools())
    agent.instructions(instructions)
    await host(there, agent, name="shop", options=lambda _: {"event_stream_handler": ignore_events})
    await Conversation(there, "shop", "ann").send("Add these up.", files=[READABLE[1]])
    assert (seen, ROWS in text_in(provider.prompts[0])) == ([READABLE[1].content], True)
    with pytest.raises(UnicodeDecodeError, match=r"prices\.txt") as raised:
        await Conversation(there, "shop", "bob").send("Add these up.", files=[UNKNOWN])
    assert "ller" not in repr(raised.value)


async def test_graph_has_the_original_bytes_in_its_state(there, provider):
    await open_shop(there, provider, real_clients.langgraph, "responses")
    chat = Conversation(there, "shop", "ann")
    await chat.send("Add these up.", files=[READABLE[1]])
    assert base64.b64encode(READABLE[1].content).decode() in str(await chat.export_messages())
