"""The options of ``submit`` and ``host`` are declared once, and still behave as parameters."""

import inspect
from dataclasses import fields

import pytest

from zmqagents import BlockingClient, Concurrency, ZmqAgentRuntime
from zmqagents.agentchat import RemoteAgent
from zmqagents.blocking.conversations import BlockingConversation
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting.options import HostOptions
from zmqagents.runtime.durable.jobs.client import JobOptions, SubmitOptions
from zmqagents.runtime.durable.jobs.server import Submission

DOCUMENTED = [ZmqAgentRuntime.submit, BlockingClient.submit, Conversation.submit, RemoteAgent.submit]
METHODS = [*DOCUMENTED, Conversation.answer, BlockingConversation.submit, BlockingConversation.answer]
DEFAULTS = {name: parameter.default for name, parameter in inspect.signature(host).parameters.items()}


@pytest.mark.parametrize("method", METHODS)
def test_signature_lists_each_option_of_submit(method):
    signature = inspect.signature(method)
    assert signature.parameters.keys() >= SubmitOptions.__optional_keys__
    assert "**" not in str(signature)


@pytest.mark.parametrize("method", DOCUMENTED)
def test_docstring_describes_each_option_of_submit(method):
    assert [name for name in SubmitOptions.__optional_keys__ if f"\n    {name}: " not in method.__doc__] == []


async def test_keyword_that_only_the_next_method_takes_is_refused():
    chat = Conversation(ZmqAgentRuntime(discovery="none"), "support", "ann")
    with pytest.raises(TypeError, match=r"Conversation.submit\(\) got an unexpected keyword argument 'in_s'"):
        await chat.submit("hello", in_s=60)


def test_job_options_have_the_order_of_a_submission():
    assert Submission.__struct_fields__[3 : 4 + len(JobOptions._fields)] == (*JobOptions._fields, "parent")


def test_every_parameter_of_host_is_passed_on_with_its_default():
    picked = {field.name for field in (*fields(HostOptions), *fields(Concurrency))}
    switches_of_adapters = {"bind_answers", "keep_streamed", "replay_tool_hooks"}
    assert DEFAULTS.keys() - picked == {"runtime", "agent", "name", "adapter", *switches_of_adapters}
    assert HostOptions.of(DEFAULTS) == HostOptions()


def test_host_copies_the_collections_that_it_is_given():
    keys, approvers = ["b", "a"], {"refund": "managers"}
    options = HostOptions.of({**DEFAULTS, "input_keys": keys, "approvers": approvers})
    keys.clear()
    approvers.clear()
    assert (options.input_keys, options.approvers) == (["a", "b"], {"refund": "managers"})
