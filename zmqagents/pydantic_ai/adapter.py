"""Translates a turn into a run of a Pydantic AI agent. The state is its message history."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic_ai import DeferredToolRequests, DeferredToolResults
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.messages import (
    AudioUrl,
    BinaryContent,
    DocumentUrl,
    ImageUrl,
    ModelMessage,
    ModelMessagesTypeAdapter,
    UserContent,
    VideoUrl,
)

from zmqagents.conversations import (
    Adapter,
    File,
    InputRequest,
    Resource,
    TurnContext,
    TurnInput,
    TurnResponse,
    TurnResult,
)
from zmqagents.conversations.messages import to_json
from zmqagents.pydantic_ai.steps import StepRecorder

_URLS: dict[str, Any] = {"audio": AudioUrl, "image": ImageUrl, "video": VideoUrl}


class PydanticAIAdapter(Adapter[AbstractAgent[Any, Any]]):
    """The adapter for Pydantic AI. Subclass it to give runs their ``deps``."""

    _state: Any = None
    _messages: list[ModelMessage]
    """``_state``, parsed."""

    @classmethod
    def accepts(cls, agent: object) -> bool:
        """Return whether this is an ``Agent``, or a wrapper of one."""
        return isinstance(agent, AbstractAgent)

    def run_options(self, turn: TurnContext) -> Mapping[str, Any]:  # noqa: ARG002
        """Return further arguments for ``Agent.run``, such as ``deps`` or ``usage_limits``."""
        return {}

    async def run(self, turn: TurnContext) -> TurnResult:
        """Run the agent until it responds, or defers tool calls."""
        options = dict(self.run_options(turn))
        options["capabilities"] = [*options.get("capabilities", ()), StepRecorder(turn)]
        if not getattr(self.agent, "_output_validators", True):  # with any, a run can't have its own output type
            options["output_type"] = [options.get("output_type", self.agent.output_type), DeferredToolRequests]
        if turn.input.answers is None:
            options["user_prompt"] = _prompt_of(turn.input)
        else:
            options["deferred_tool_results"] = _results_of(turn.input.answers)
        result = await self.agent.run(message_history=self._history(turn.state), infer_name=False, **options)
        self._messages = result.all_messages()
        self._state = {"messages": ModelMessagesTypeAdapter.dump_python(self._messages, mode="json")}
        files = tuple(File(file.media_type, file.data) for file in result.response.files)
        text, output = result.response.text or "", result.output
        if isinstance(output, DeferredToolRequests):
            response = TurnResponse(text, None, files, tuple(_requests_of(output)))
        elif isinstance(output, str):
            response = TurnResponse(output, None, files)
        else:
            response = TurnResponse(text, None if isinstance(output, BinaryContent) else output, files)
        return TurnResult(self._state, response)

    def _history(self, state: Any) -> list[ModelMessage]:
        if state is None:
            return []
        if state is self._state:
            return self._messages
        if "messages" not in state:
            raise ValueError("this conversation was stored by another framework: delete it, or use another name")
        return ModelMessagesTypeAdapter.validate_json(json.dumps(state["messages"]))  # only JSON mode decodes bytes

    def resources(self) -> list[Resource]:
        """Return the transports of its MCP toolsets, which keep their server running between runs."""
        leaves: list[Any] = []
        for toolset in self.agent.toolsets:
            toolset.apply(leaves.append)
        transports = (getattr(getattr(leaf, "client", None), "transport", None) for leaf in leaves)
        return [Resource(one, one.close) for one in transports if one is not None and getattr(one, "keep_alive", False)]


def _prompt_of(given: TurnInput) -> str | list[UserContent]:
    texts = [text for text in (given.text, "" if given.data is None else json.dumps(given.data)) if text]
    return [*texts, *map(_content_of, given.files)] if given.files else "\n\n".join(texts)


def _content_of(file: File) -> UserContent:
    if file.content is not None:
        return BinaryContent.narrow_type(BinaryContent(file.content, media_type=file.media_type, identifier=file.name))
    url: UserContent = _URLS.get(file.media_type.partition("/")[0], DocumentUrl)(file.url, media_type=file.media_type)
    return url


def _requests_of(deferred: DeferredToolRequests) -> Iterator[InputRequest]:
    texts = {call_id: json.dumps(to_json(metadata)) for call_id, metadata in deferred.metadata.items() if metadata}
    for call in deferred.approvals:
        text = texts.get(call.tool_call_id, "")
        yield InputRequest(f"approval {call.tool_call_id}", "approval", text, call.tool_name, call.args_as_dict())
    for call in deferred.calls:
        text = texts.get(call.tool_call_id, "")
        yield InputRequest(f"call {call.tool_call_id}", "question", text, call.tool_name, call.args_as_dict())


def _results_of(answers: Mapping[str, Any]) -> DeferredToolResults:
    results = DeferredToolResults()
    for request_id, answer in answers.items():
        kind, _, call_id = request_id.partition(" ")
        (results.approvals if kind == "approval" else results.calls)[call_id] = answer
    return results
