"""What the hosts say about each served agent, for its card."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from zmqagents.conversations import Conversation
from zmqagents.conversations.adapter import ANY_MEDIA_TYPE
from zmqagents.conversations.client.handles import query
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.runtime.api.client import ZmqAgentRuntime

MAX_AGE_S = 60
DESCRIBE_TIMEOUT_S = 2.0


class Profile(NamedTuple):
    """What an agent's card says about it."""

    description: str
    media_types: tuple[str, ...] = ANY_MEDIA_TYPE
    """The media types of the files that the agent takes."""


class Profiles:
    """Caches the agents' profiles, since anybody may ask for a card."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._known: dict[str, tuple[Profile, float]] = {}
        """Each agent's profile and its expiry time, by name."""

    async def of(self, name: str) -> Profile:
        """Return an agent's profile. While the agent has no host, this is its last profile, or a generic one."""
        now_s = asyncio.get_running_loop().time()
        profile, current_until_s = self._known.get(name, (Profile(f"The agent {name}"), now_s))
        if current_until_s <= now_s:
            self._known[name] = profile, now_s + DESCRIBE_TIMEOUT_S
            with suppress(Exception):
                profile = await asyncio.wait_for(self._ask(name), DESCRIBE_TIMEOUT_S)
                self._known[name] = profile, now_s + MAX_AGE_S
        return profile

    async def _ask(self, name: str) -> Profile:
        agent = await Conversation(self._runtime, name, "default").agent_id()
        await self._runtime.wait_for_agents(agent.type, timeout_s=0)
        description = (await self._runtime.agent_metadata(agent))["description"]
        view = await query(self._runtime, agent, ConversationQuery())
        return Profile(description, tuple(view.media_types) or ANY_MEDIA_TYPE)
