"""``zmqagents publish``: one event, in JSON, without the class of its message."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import typer

from zmqagents._text import printable
from zmqagents.admin.raw import parse_topic
from zmqagents.cli.messages import incompatible_hosts_hint, read_id, read_message
from zmqagents.cli.output import print_json, print_note
from zmqagents.cli.session import CommandError
from zmqagents.cli.target import Target
from zmqagents.folder import folder_advice
from zmqagents.runtime.api.client import DeadLetter, ZmqAgentRuntime

POLL_S = 0.05


def publish_event(
    target: Target,
    topic: str,
    message: str,
    *,
    message_type: str,
    timeout_s: float,
    wait_s: float,
    durable: bool,
    as_json: bool,
) -> Coroutine[Any, Any, None]:
    """Read the arguments, and return the coroutine that publishes, awaits the handlers and prints the recipients.

    Raises typer.BadParameter for an invalid argument. The coroutine raises CommandError if nobody subscribes.
    """
    topic_id = read_id(parse_topic, topic, "TOPIC")
    sent = read_message(message, message_type)
    dead: list[DeadLetter] = []

    async def work() -> None:
        async with ZmqAgentRuntime(**target.guest_settings(), on_dead_letter=dead.append) as runtime:
            agents = [str(agent) for agent in await _subscribers(runtime, topic_id, wait_s)]
            text = (
                f"no agent in cluster {runtime.config.cluster!r} subscribes to topic type {topic_id.type!r}; nothing"
                " was published"
            )
            advice = folder_advice(runtime.config)
            no_subscribers = CommandError(f"{text}. {advice}" if advice else text)
            if not agents and not durable:
                raise no_subscribers
            hint = incompatible_hosts_hint(runtime.peers(), {agent.partition("/")[0] for agent in agents}, message_type)
            if hint:
                print_note(hint)
            await runtime.publish_message(sent, topic_id, durable=durable)
            handled = await _handled(runtime, timeout_s)
        if any(not letter.recipient for letter in dead):
            raise no_subscribers
        if dead:
            raise CommandError(
                "\n".join(f"the event did not reach {letter.recipient}: {letter.reason}" for letter in dead)
            )
        if not handled:
            print_note(f"its handlers have not all ended within {timeout_s:g} s; they keep running")
        if as_json:
            handled = handled and bool(agents)
            print_json({"topic": str(topic_id), "agents": agents, "handled": handled, "hint": hint or None})
        elif not agents:
            typer.echo("stored for subscribers that are down")
        else:
            typer.echo(f"published to {printable(', '.join(agents))}")

    return work()


async def _subscribers(runtime: ZmqAgentRuntime, topic_id: Any, wait_s: float) -> list[Any]:
    """Return the agents that the event will go to now. Waits up to ``wait_s`` for the first."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + wait_s
    while not (agents := await runtime.recipients(topic_id)):
        if loop.time() >= until_s:
            break
        await asyncio.sleep(POLL_S)
    return agents


async def _handled(runtime: ZmqAgentRuntime, timeout_s: float) -> bool:
    """Stop the runtime once the event's handlers have ended, and return whether they did so in time."""
    try:
        await asyncio.wait_for(runtime.stop_when_idle(), timeout_s)
    except TimeoutError:
        return False
    return True
