"""The members of ``TurnContext`` that are not for adapters."""

import pydoc
import re
from itertools import count

import pytest

from zmqagents._logging import name_of
from zmqagents.conversations import TurnContext, TurnInput
from zmqagents.conversations.context import HOST_MEMBERS, MAX_REPORTED
from zmqagents.conversations.hosting.base import Hosting
from zmqagents.conversations.hosting.options import HostOptions
from zmqagents.conversations.turn import Turn, TurnToken


def test_help_omits_the_members_for_the_host():
    shown = set(re.findall(r"^ \|  (?:async )?(\w+)", pydoc.plaintext.document(TurnContext), re.MULTILINE))
    assert shown >= {"emit", "step", "is_durable"}
    assert shown.isdisjoint(HOST_MEMBERS)


async def test_members_for_the_host_keep_their_names():
    turn = TurnContext(Turn("support", "c", "1"), TurnInput("Hello"), None, TurnToken())
    assert [name for name in HOST_MEMBERS if not hasattr(turn, name)] == []


@pytest.mark.parametrize(("is_declined", "expected"), [(False, [1, 1]), (True, [1, 2])])
async def test_store_step_of_release_0_3_0_replays_a_step_unless_it_was_declined(is_declined, expected):
    stored, receipts = {}, count(1)

    async def store_step(name, function):
        if name not in stored:
            stored[name] = await function()
        return stored[name]

    async def attempt():
        turn = TurnContext(Turn("support", "c", "1"), TurnInput("Pay"), None, TurnToken(), store_step=store_step)

        async def pay():
            if is_declined:
                turn.decline(None)
            return next(receipts)

        return await turn.step("pay", pay)

    assert [await attempt(), await attempt()] == expected


@pytest.mark.parametrize("new_memory", [set, lambda: Hosting(HostOptions()).log], ids=["set", "host"])
async def test_turns_warn_once_of_each_subject_and_are_silent_beyond_the_bound(new_memory, caplog):
    reported = new_memory()
    for turn_id in "12":
        turn = TurnContext(Turn("support", "c", turn_id), TurnInput("Hello"), None, TurnToken(), reported=reported)
        turn.warn_once("tea", "the tea is cold", name="tea-cold")
        for number in range(MAX_REPORTED):
            turn.warn_once(f"call {number}", "it is not recorded")
    assert list(map(name_of, caplog.records)) == ["tea-cold"] + ["adapter-warning"] * (MAX_REPORTED - 1)
