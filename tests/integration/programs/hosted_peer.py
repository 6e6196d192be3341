"""Hosts an agent of each framework, and talks to those of another release. It runs on any release."""

import asyncio
import json
import sys

from tests.conformance.speakers import Thinker
from zmqagents import ZmqAgentRuntime, agent_framework, agentchat
from zmqagents.migration import WorkflowParticipant


async def serve(runtime, name):
    await agentchat.host(runtime, Thinker(name))
    await agent_framework.host(runtime, WorkflowParticipant(Thinker(f"{name}_framework")))


async def talk_to(runtime, name):
    chat, framework = agentchat.RemoteAgent(runtime, name), agent_framework.RemoteAgent(runtime, f"{name}_framework")
    session, heard = framework.create_session(), []
    for _ in range(2):
        heard += [message.to_text() for message in (await chat.run(task="go")).messages]
        heard.append((await framework.run("go", session=session, stream=True).get_final_response()).text)
    return heard


async def main():
    async with ZmqAgentRuntime(**json.loads(sys.argv[1])) as runtime:
        await serve(runtime, "old")
        print(json.dumps({"what": "heard", "value": await talk_to(runtime, "new")}), flush=True)  # noqa: T201
        await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
