"""A turn that has run a shell command, and waits for an approval. Release 0.8.0 records no local tool of OpenAI's."""

import pytest

from zmqagents.conversations import Conversation, host

RELEASES = ("0.8.0",)


async def answer_twice(scene, commands):
    """The model asks for these commands, and "b" is denied. Returns the text, the commands run, and the warnings."""
    pytest.importorskip("agents")
    from tests.integration.openai_agents.coder import Coder, local

    coder, warnings, runtime = Coder(), [], scene.runtime()
    try:
        await host(runtime, coder.agent(*(local("shell", text) for text in commands), needs_approval=lambda *_: True))
        await runtime.start()
        chat = Conversation(runtime, "coder", "ann")
        if not await chat.pending():
            await chat.send("Go")
        for _ in range(2):
            [request] = await chat.pending()
            turn = await chat.answer({request.id: request.arguments["action"]["commands"] != ["b"]})
            text = (await turn.result()).text
            warnings += (await turn.status()).warnings
    finally:
        await coder.provider.close()
    return text, "".join(coder.done), warnings


async def begin(scene):
    await answer_twice(scene, "abc")


async def finish(scene):
    text, done, warnings = await answer_twice(scene, "d")
    if scene.is_from_before("0.9.0"):
        assert (text, done, len(warnings)) == ("Fine", "acd", 1)
        assert warnings[0].startswith("tool shell call_a runs once more")
    else:
        assert (text, done, warnings) == ("Fine", "cd", [])
