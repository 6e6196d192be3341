"""Hosting leaves an AgentChat agent as it is, and translates its files, outputs and errors."""

import asyncio
import base64
import io
import itertools
import json
import threading

import PIL.Image
import pytest
from autogen_agentchat.agents import AssistantAgent, CodeExecutorAgent, UserProxyAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import StructuredMessage
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import Image
from autogen_core.code_executor import CodeExecutor, CodeResult
from autogen_core.models import CreateResult, RequestUsage, UserMessage
from autogen_ext.models.cache import ChatCompletionCache
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic import BaseModel, ValidationError

from tests.conformance.speakers import Speaker
from tests.integration.agentchat.test_turns import INFO, Model, assistant
from tests.support.clusters import within
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import Retry, wait_for_signal
from zmqagents.agentchat import RemoteAgent
from zmqagents.agentchat.images import EncodedImage
from zmqagents.conversations import Conversation, File, Usage, ask, host
from zmqagents.conversations.private_names import require_names
from zmqagents.errors import InvalidAnswerError

pytestmark = pytest.mark.integration

RETRY = Retry(backoff_s=0.01)


async def test_agent_keeps_its_own_client(there):
    client = Model()
    agent = AssistantAgent("desk", client)
    attributes = dict(vars(client))
    await host(there, agent)

    assert (await within(Conversation(there, "desk", "ann").send("one"))).text == "one"
    assert agent._model_client is client
    assert vars(client) == attributes
    assert (await client.create([UserMessage(content="two", source="user")])).content == "two"


async def test_client_that_cannot_be_recorded_is_named(cluster, caplog):
    client = Model()
    client.create = lambda *_, **__: None
    await host(cluster.make(), AssistantAgent("desk", client))
    assert "the model calls of 'desk'" in caplog.text


async def test_remote_member_of_a_team_is_named(cluster, caplog):
    runtime = cluster.make()
    await host(runtime, lambda: RoundRobinGroupChat([RemoteAgent(runtime, "far")]), name="desk")
    assert "the remote team member 'far'" in caplog.text


def test_missing_private_name_fails_clearly():
    require_names("autogen-agentchat", {AssistantAgent: "_call_llm _model_client"})
    with pytest.raises(ImportError, match=r"autogen-agentchat 0\.7.* has no AssistantAgent._gone"):
        require_names("autogen-agentchat", {AssistantAgent: "_gone _model_client"})


async def test_options_reach_run_stream(there):
    class Polite(AssistantAgent):
        def run_stream(self, *, task, title, **options):
            return super().run_stream(task=f"{title} {task}", **options)

    await host(there, Polite("desk", Model()), options=lambda turn: {"title": turn.identity.conversation})
    assert (await within(Conversation(there, "desk", "dr").send("Who"))).text == "dr Who"


async def test_cached_answer_has_no_usage(there):
    answer = CreateResult(finish_reason="stop", content="Hi", usage=RequestUsage(7, 2), cached=False)
    cache = ChatCompletionCache(ReplayChatCompletionClient([answer]))
    await host(there, lambda: AssistantAgent("desk", cache))

    usages = [(await within(Conversation(there, "desk", user).send("Hello"))).usage for user in ("ann", "bob")]
    assert usages == [Usage(7, 2), Usage()]


class Echo(Speaker):
    async def on_messages(self, messages, cancellation_token):
        return Response(chat_message=messages[-1])


class Chart(BaseModel):
    png: bytes


async def test_binary_output_arrives_with_its_class(there):
    message = StructuredMessage[Chart](source="painter", content=Chart(png=b"\x89PNG"))
    await host(there, lambda: Speaker("painter", lambda _: message))

    response = await within(Conversation(there, "painter", "ann").send("Draw"))
    assert (response.output, response.output_type) == ({"png": "iVBORw=="}, "Chart")
    assert json.loads(response.text) == response.output
    await host(there, lambda: Echo("echo"))
    assert (await within(RemoteAgent(there, "echo").run(task=message))).messages[-1].content == message.content


class Sandbox(CodeExecutor):
    is_stopped = False

    async def execute_code_blocks(self, code_blocks, cancellation_token):
        return CodeResult(0, "stopped" if self.is_stopped else "ran")

    async def stop(self):
        self.is_stopped = True

    async def start(self):
        pass

    restart = start


@pytest.mark.filterwarnings("ignore:No approval function")
@pytest.mark.parametrize("is_pooled", [True, False])
async def test_only_an_executor_that_the_factory_has_constructed_is_stopped(there, is_pooled):
    pool, used = itertools.cycle([Sandbox() for _ in range(3)]), []

    def coder():
        used.append(next(pool) if is_pooled else Sandbox())
        return CodeExecutorAgent("coder", used[-1])

    await host(there, coder)
    for user in "abcd":
        chat = Conversation(there, "coder", user)
        assert (await within(chat.send("```python\npass\n```"))).text == "ran"
        await chat.delete()
    assert [sandbox.is_stopped for sandbox in used[:3]] == [not is_pooled] * 3


# -- retries -----------------------------------------------------------------------------------------------------------


def alone(agent):
    return RoundRobinGroupChat([agent], max_turns=1)


@pytest.mark.parametrize("build", [lambda agent: agent, alone], ids=["agent", "team"])
async def test_tool_whose_error_the_model_has_seen_does_not_run_again(there, build, caplog):
    outages = ["tool", "model"]

    async def fail_once(task: str) -> str:
        if outages:
            raise ConnectionError(outages.pop(0))
        return "shipped"

    await host(there, lambda: build(assistant("clerk", fail_once, before=fail_once)), name="desk")
    turn = await Conversation(there, "desk", "ann").submit("Where?", retry=RETRY)
    assert (await within(turn.result())).text == "tool"
    assert "retry inside the tool" in caplog.text


class Verdict(BaseModel):
    is_approved: bool


async def test_invalid_answer_is_asked_for_again(there):
    model = ReplayChatCompletionClient(['{"is_approved": tr', '{"is_approved": true}'], INFO)
    await host(there, lambda: AssistantAgent("judge", model, output_content_type=Verdict))

    turn = await Conversation(there, "judge", "ann").submit("A taxi?", retry=Retry(on=ValidationError, backoff_s=0.01))
    assert (await within(turn.result())).output == {"is_approved": True}


async def test_input_function_may_wait_for_a_signal(there):
    services = {"reply": wait_for_signal}

    async def read_input(prompt, token):
        return await services["reply"]("reply")

    await host(there, lambda: UserProxyAgent("person", input_func=read_input))
    turn = await Conversation(there, "person", "ann").submit("Well?")
    job = await turn.job()
    await reach(job, "waiting")
    await job.signal("reply", "Yes")
    assert (await within(turn.result())).text == "Yes"


async def test_edited_arguments_are_refused(there):
    async def refund(task: str) -> str:
        return str(await ask("Refund?", kind="approval", tool="refund", arguments={"task": task}))

    await host(there, lambda: assistant(tool=refund))
    ann = Conversation(there, "desk", "ann")
    [request] = (await within(ann.send("7"))).requests

    with pytest.raises(InvalidAnswerError, match="arguments"):
        await ann.send(answers={request.id: {"approved": True, "arguments": {"task": "8"}}})
    assert await ann.pending() == [request]


# -- images ------------------------------------------------------------------------------------------------------------


def picture(kind, mode="RGB"):
    file = io.BytesIO()
    PIL.Image.linear_gradient("L").convert(mode).save(file, kind)
    return file.getvalue()


@pytest.fixture
def codec_runs_on_loop(monkeypatch):
    runs = []
    for name in ("_getdecoder", "_getencoder"):

        def note(*arguments, original=getattr(PIL.Image, name)):  # noqa: B008
            if threading.current_thread() is threading.main_thread():
                runs.append(arguments[1])
            return original(*arguments)

        monkeypatch.setattr(PIL.Image, name, note)
    return runs


class Eye(Model):
    """Answers with the pictures as a provider's client would send them, and reads their sizes to count tokens."""

    async def create(self, messages, **_):
        images = [one for message in messages if isinstance(message.content, list) for one in message.content[1:]]
        content = json.dumps([[image.image.size, image.to_openai_format()["image_url"]["url"]] for image in images])
        return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(0, 0), cached=False)


def eyes(eye):
    return RoundRobinGroupChat([eye, AssistantAgent("other", Eye())], max_turns=2)


@pytest.mark.parametrize("build", [lambda agent: agent, eyes], ids=["agent", "team"])
async def test_photo_stays_as_it_came_without_a_codec_on_the_event_loop(cluster, store, build, codec_runs_on_loop):
    photo = await asyncio.to_thread(picture, "JPEG")
    for files in ([File("image/jpeg", photo)], []):
        there = await cluster.host(state=store)
        await host(there, lambda: build(AssistantAgent("eye", Eye())), name="desk")
        response = await within(Conversation(there, "desk", "ann").send("Look", files=files))
        await within(there.close())
        assert json.loads(response.text) == [[[256, 256], f"data:image/jpeg;base64,{base64.b64encode(photo).decode()}"]]
    assert not codec_runs_on_loop


async def test_photo_is_stored_once(there):
    photo = picture("JPEG")
    await host(there, lambda: AssistantAgent("eye", ReplayChatCompletionClient(["Grey"], INFO)))
    ann = Conversation(there, "eye", "ann")
    await within(ann.send("Look", files=[File("image/jpeg", photo)]))

    assert repr(await there.agent_save_state(await ann.agent_id())).count(base64.b64encode(photo).decode()) == 1
    assert (await ann.history())[0].files[0].content == photo


@pytest.mark.parametrize(("kind", "returned"), [("JPEG", "image/jpeg"), ("WEBP", "image/webp"), ("BMP", "image/png")])
async def test_returned_image_has_a_format_that_providers_take(there, kind, returned):
    await host(there, lambda: Echo("echo"))
    [file] = (await within(Conversation(there, "echo", "ann").send(files=[File("image/x", picture(kind))]))).files
    assert (file.media_type, PIL.Image.open(io.BytesIO(file.content)).size) == (returned, (256, 256))


async def test_truncated_photo_is_refused(there):
    await host(there, lambda: AssistantAgent("eye", Eye()))
    with pytest.raises(ValueError, match=r"can't read a\.jpg"):
        await within(
            Conversation(there, "eye", "ann").send(files=[File("image/jpeg", picture("JPEG")[:900], name="a.jpg")])
        )


@pytest.mark.parametrize(("kind", "mode"), [("JPEG", "RGB"), ("PNG", "RGBA"), ("WEBP", "RGB")])
def test_image_is_encoded_again_only_if_the_agent_has_changed_it(kind, mode):
    encoded = base64.b64encode(picture(kind, mode)).decode()
    image = EncodedImage(encoded)
    assert (image.image.mode, len(image.image.getpixel((0, 0))), image.to_base64()) == ("RGB", 3, encoded)

    image.image.putpixel((0, 0), (255, 0, 0))
    assert Image.from_base64(image.to_base64()).image.getpixel((0, 0)) == (255, 0, 0)
