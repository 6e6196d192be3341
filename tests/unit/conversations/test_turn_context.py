"""The members of ``TurnContext`` that are not for adapters."""

import pydoc
import re

from zmqagents._logging import name_of
from zmqagents.conversations import TurnContext, TurnInput
from zmqagents.conversations.context import HOST_MEMBERS
from zmqagents.conversations.hosting.base import MAX_REPORTED, Hosting
from zmqagents.conversations.hosting.options import HostOptions
from zmqagents.conversations.turn import Turn, TurnToken


def test_help_omits_the_members_for_the_host():
    shown = set(re.findall(r"^ \|  (?:async )?(\w+)", pydoc.plaintext.document(TurnContext), re.MULTILINE))
    assert shown >= {"emit", "step", "is_durable"}
    assert shown.isdisjoint(HOST_MEMBERS)


async def test_members_for_the_host_keep_their_names():
    turn = TurnContext(Turn("support", "c", "1"), TurnInput("Hello"), None, TurnToken())
    assert [name for name in HOST_MEMBERS if not hasattr(turn, name)] == []


async def test_turns_warn_once_of_each_subject_and_are_silent_beyond_the_bound(caplog):
    log = Hosting(HostOptions()).log
    for turn_id in "12":
        turn = TurnContext(Turn("support", "c", turn_id), TurnInput("Hello"), None, TurnToken(), log=log)
        turn.warn_once("tea", "the tea is cold", name="tea-cold")
        for number in range(MAX_REPORTED):
            turn.warn_once(f"call {number}", "it is not recorded")
    assert list(map(name_of, caplog.records)) == ["tea-cold"] + ["adapter-warning"] * (MAX_REPORTED - 1)
