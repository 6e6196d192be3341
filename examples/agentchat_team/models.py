"""Chooses the model of the writer and the editor."""

import os

from autogen_core.models import ChatCompletionClient, ModelInfo
from autogen_ext.models.replay import ReplayChatCompletionClient


def choose_model(*script: str) -> ChatCompletionClient:
    """Return the model that OPENAI_MODEL names, or else one that answers with these texts."""
    model: ChatCompletionClient = ReplayChatCompletionClient(script)
    if name := os.environ.get("OPENAI_MODEL"):
        from autogen_ext.models.openai import OpenAIChatCompletionClient

        info = ModelInfo(
            function_calling=True, vision=False, json_output=False, structured_output=False, family="unknown"
        )
        model = OpenAIChatCompletionClient(model=name, model_info=info, stream_options={"include_usage": True})
    return model
