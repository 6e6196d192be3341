"""``zmqagents call``: one call to an agent, in JSON, without the classes of its messages."""

from __future__ import annotations

import json
from collections.abc import Coroutine
from typing import Any

import typer

from zmqagents._tasks import raise_if_interrupted
from zmqagents.admin.raw import describe_response, parse_agent
from zmqagents.cli.messages import incompatible_hosts_hint, read_id, read_message
from zmqagents.cli.output import print_json, print_note
from zmqagents.cli.session import HintedError
from zmqagents.cli.target import Target
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.monitoring import PeerInfo
from zmqagents.runtime.api.serialization import VALUE_NAMES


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
    """Read the arguments, and return the coroutine that makes the call. Raises typer.BadParameter."""
    recipient = read_id(parse_agent, agent, "AGENT")
    sent = read_message(message, message_type)

    async def work() -> None:
        settings = target.guest_settings()
        settings["discovery_timeout_s"] = wait_s
        async with ZmqAgentRuntime(**settings) as runtime:
            try:
                response = await runtime.send_message(sent, recipient, timeout_s=timeout_s)
            except BaseException as error:
                raise_if_interrupted(error)
                hint = _hint(runtime.peers(), recipient.type, message_type, error)
                if not hint:
                    raise
                raise HintedError(error, hint) from None
        _print_response(str(recipient), describe_response(response), as_json=as_json)

    return work()


def _hint(peers: list[PeerInfo], agent_type: str, message_type: str, error: BaseException) -> str:
    """Return a hint for a failed call."""
    if any(agent_type in peer.agent_types for peer in peers):
        # A Python host reads plain values without announcing them.
        was_read = message_type in VALUE_NAMES.values() and not isinstance(error, SerializationError)
        return "" if was_read else incompatible_hosts_hint(peers, {agent_type}, message_type)
    if not peers:
        return "no other process is in the cluster; `zmqagents doctor` can diagnose why"
    return "" if any(peer.agent_types for peer in peers) else "the cluster hosts no agents"  # or the error lists them


def _print_response(agent: str, response: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json({"agent": agent, **response})
    elif "reply" in response:
        typer.echo(json.dumps(response["reply"]))
    else:
        why = response.get("unreadable", "that is not JSON")
        print_note(f"the response is a {response['type']} as {response['content_type']} ({why}); its bytes in base64:")
        typer.echo(response["base64"])
