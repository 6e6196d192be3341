"""A conversation's archive outlasts a turn of the previous release, and goes with that release's deletion."""

import asyncio

import pytest

from tests.compatibility.releases import run_python
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.conversations.test_long_histories import all_entries
from tests.support.internals import registry_of
from zmqagents.conversations import Conversation, host
from zmqagents.runtime.activations.archives import keys_under
from zmqagents.runtime.schema import archives_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_archive_survives_a_turn_of_the_previous_release_but_not_its_deletion(
    previous, cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr("zmqagents.conversations.history.transcript.LATEST_TURNS", 2)
    url = f"sqlite://{tmp_path}/state.db"

    async def after_previous(action):
        await asyncio.to_thread(run_python, previous, "-m", "tests.compatibility.histories", url, cluster.name, action)
        runtime = await cluster.host(state=url)
        await host(runtime, PlainAgent(), adapter=PlainAdapter)
        return runtime, Conversation(runtime, "plain", "ann")

    runtime, chat = await after_previous("a")
    for text in "bcde":
        await chat.send(text)
    await runtime.close()
    runtime, chat = await after_previous("f")  # its max_history drops "d"
    for text in "gh":
        await chat.send(text)
    assert "".join(entry.text for entry in (await all_entries(chat))[::2]) == "abcefgh"

    await runtime.close()
    runtime, chat = await after_previous("delete")
    assert await keys_under(registry_of(runtime).store, archives_of("plain/ann")) == []
