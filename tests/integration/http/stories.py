"""The ways in which a turn ends early after a tool, and what must hold once the user has written again.

Each story returns the tools that have had their effect.
"""

import asyncio
import re

from tests.support.clusters import eventually, within


async def failure(door, log):
    await door.send("<m1 mail fail>")
    return ["mail"]


async def stop(door, log):
    sending = asyncio.create_task(door.send("<m1 mail hold>"))
    await eventually(lambda: "holding" in log.lines())
    await door.stop()
    await within(sending)
    return ["mail"]


async def declined(door, log):
    await door.send("<m1 mail refund>")
    await door.decide(False)
    return ["mail"]


async def dismissed(door, log):
    await door.send("<m1 mail refund>")
    await door.dismiss()
    return ["mail"]


async def expired(door, log):
    await door.send("<m1 mail refund>")
    await within(_until_closed(door))
    await door.catch_up()
    return ["mail"]


async def _until_closed(door):
    while (await door.document())["requests"]:  # noqa: ASYNC110 - only the server knows
        await asyncio.sleep(0.05)


async def failed_approval(door, log):
    await door.send("<m1 mail refund fail>")
    await door.decide(True)
    await door.dismiss()
    return ["mail", "refund"]


async def overflow(door, log):
    await door.send("<m1 mail export>")
    return ["mail", "export"]


async def seen_error(door, log):
    await door.send("<m1 charge fail>")
    return ["charge"]


STORIES = {
    story.__name__: story
    for story in (failure, stop, declined, dismissed, expired, failed_approval, overflow, seen_error)
}


async def check_story(name, door, log):
    """Tells a story, asks for the same tools again, and checks what the model and the user have seen."""
    done = await STORIES[name](door, log)
    await door.send(f"<m2 {' '.join(done)}>")

    assert [line.removeprefix("did ") for line in log.lines() if line.startswith("did ")] == done
    prompt = [line for line in log.lines() if line.startswith("prompt ")][-1]
    receipts = [f"Receipt-{tool}" for tool in done]
    remembered = [f"{tool} (1 call)" for tool in done] if name == "overflow" else receipts
    assert facts_in(prompt, r"\w+ \(1 call\)") == ["<m1", *remembered, "<m2"]
    shown = ["<m1", *([] if name == "seen_error" else receipts), "<m2", "Answer-m2"]  # clients get no error's text
    assert facts_in(await door.page(), "Answer-m2") == shown
    assert facts_in(await door.reload(), "Answer-m2") == shown
    assert "This turn" not in await door.page()  # the closing message is only for the model


def facts_in(text, pattern):
    """Returns the messages and receipts, in the order in which they first appear. A2A has its artifacts in front."""
    found = list(dict.fromkeys(re.findall(rf"<m\d|Receipt-\w+|{pattern}", text)))
    return sorted(found, key=lambda fact: fact.startswith("Answer"))
