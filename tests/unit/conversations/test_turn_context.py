"""The members of ``TurnContext`` that are not for adapters."""

import pydoc
import re

from zmqagents.conversations import TurnContext, TurnInput
from zmqagents.conversations.context import HOST_MEMBERS
from zmqagents.conversations.turn import Turn, TurnToken


def test_help_omits_the_members_for_the_host():
    shown = set(re.findall(r"^ \|  (?:async )?(\w+)", pydoc.plaintext.document(TurnContext), re.MULTILINE))
    assert shown >= {"emit", "step", "is_durable"}
    assert shown.isdisjoint(HOST_MEMBERS)


async def test_members_for_the_host_keep_their_names():
    turn = TurnContext(Turn("support", "c", "1"), TurnInput("Hello"), None, TurnToken())
    assert [name for name in HOST_MEMBERS if not hasattr(turn, name)] == []
