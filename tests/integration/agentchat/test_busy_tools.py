"""Synchronous tools that fill the default executor stall no other user's turn."""

from io import BytesIO

import PIL.Image

from tests.support.clusters import within
from tests.support.executors import full_default_executor
from zmqagents.agentchat.images import image_of
from zmqagents.conversations.functions import frameworks


async def test_photo_is_decoded():
    photo = BytesIO()
    PIL.Image.new("RGB", (8, 8)).save(photo, "PNG")
    async with full_default_executor():
        assert (await within(image_of(photo.getvalue()))).image.size == (8, 8)


async def test_hooks_of_a_hosted_functions_first_turn_are_imported(monkeypatch):
    monkeypatch.setattr(frameworks, "_loaded", {})
    monkeypatch.setattr(frameworks, "_threaded", set(frameworks._HOOKS.values()))
    async with full_default_executor():
        await within(frameworks.load_hooks())
    assert "autogen_agentchat" in frameworks._loaded
