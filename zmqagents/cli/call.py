"""``zmqagents call``: one call to an agent, in JSON, without the classes of its messages."""

from __future__ import annotations

import json
from collections.abc import Coroutine
from typing import Any

import typer

from zmqagents._tasks import raise_if_interrupted
from zmqagents.admin.raw import describe_answer, parse_agent
from zmqagents.cli.messages import read_id, read_message, unreading_hosts
from zmqagents.cli.output import print_json, print_note
from zmqagents.cli.session import Hinted
from zmqagents.cli.target import Target
from zmqagents.runtime.peer_info import PeerInfo
from zmqagents.runtime.runtime import ZmqAgentRuntime


def call_agent(
    target: Target,
    agent: str,
    message: str,
    *,
    message_type: str,
    timeout_s: float,
    wait_s: float,
    as_json: bool,
) -> Coroutine[Any, Any, None]:
    """What calls, and prints the reply. Raises typer.BadParameter for an invalid argument: the input is read before."""
    recipient = read_id(parse_agent, agent, "AGENT")
    sent = read_message(message, message_type)

    async def work() -> None:
        settings = target.guest_settings()
        settings["discovery_timeout_s"] = wait_s
        async with ZmqAgentRuntime(**settings) as runtime:
            try:
                answer = await runtime.send_message(sent, recipient, timeout_s=timeout_s)
            except BaseException as error:
                raise_if_interrupted(error)
                hint = _hint(runtime.peers(), recipient.type, message_type)
                if not hint:
                    raise
                raise Hinted(error, hint) from None
        _print_reply(str(recipient), describe_answer(answer), as_json=as_json)

    return work()


def _hint(peers: list[PeerInfo], agent_type: str, message_type: str) -> str:
    """A hint for a failed call."""
    if any(agent_type in peer.agent_types for peer in peers):
        return unreading_hosts(peers, {agent_type}, message_type)
    hosted = sorted({name for peer in peers for name in peer.agent_types})
    if not peers:
        return "no other process is in the cluster; `zmqagents doctor` can diagnose why"
    return f"the cluster hosts {', '.join(hosted) or 'no agents'}"


def _print_reply(agent: str, answer: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json({"agent": agent, **answer})
    elif "reply" in answer:
        typer.echo(json.dumps(answer["reply"]))
    else:
        why = answer.get("unreadable", "that is not JSON")
        print_note(f"the response is a {answer['type']} as {answer['content_type']} ({why}); its bytes in base64:")
        typer.echo(answer["base64"])
