"""The orchestrations of Agent Framework that ask a question. Their models propose a palace until they get feedback."""

import json

from agent_framework import (
    Agent,
    BaseChatClient,
    ChatMiddlewareLayer,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    FunctionInvocationLayer,
    Message,
)
from agent_framework.orchestrations import (
    ConcurrentBuilder,
    GroupChatBuilder,
    HandoffBuilder,
    MagenticBuilder,
    SequentialBuilder,
    StandardMagenticManager,
)

FEEDBACK = "Take a hostel"
SECRET = "Never mention our commission"


class Model(FunctionInvocationLayer, ChatMiddlewareLayer, BaseChatClient):
    """Answers with what ``reply`` returns for the prompt's messages."""

    def __init__(self, reply):
        super().__init__()
        self._reply = reply

    def _inner_get_response(self, *, messages, stream, **request):
        content = Content.from_text(self._reply(messages))

        async def whole():
            return ChatResponse(messages=[Message("assistant", [content])])

        async def updates():
            yield ChatResponseUpdate(role="assistant", contents=[content])

        return self._build_response_stream(updates()) if stream else whole()


def propose(messages):
    has_feedback = any(FEEDBACK in message.text for message in messages)
    return "Book **the hostel**" if has_feedback else "Book **the palace**"


def booker(name="booker", reply=propose, **options):
    return Agent(Model(reply), SECRET, name=name, id=name, description="Books rooms", **options)


def magentic(*, is_stalling=False):
    def manage(messages):
        if "is_request_satisfied" not in messages[-1].text:
            return propose(messages)
        is_done = not is_stalling or "hostel" in "".join(message.text for message in messages)
        answers = {
            "is_request_satisfied": is_done,
            "is_in_loop": not is_done,
            "is_progress_being_made": is_done,
            "next_speaker": "booker",
            "instruction_or_question": "Go on",
        }
        return json.dumps({key: {"reason": "It is full", "answer": answer} for key, answer in answers.items()})

    manager = StandardMagenticManager(booker("manager", manage), max_stall_count=0)
    return MagenticBuilder(participants=[booker()], manager=manager, enable_plan_review=True)


def sequential():
    return SequentialBuilder(participants=[booker()]).with_request_info()


def concurrent():
    return ConcurrentBuilder(participants=[booker(), booker("guide")]).with_request_info(agents=["booker"])


def group_chat():
    builder = GroupChatBuilder(participants=[booker()], selection_func=lambda _: "booker", max_rounds=1)
    return builder.with_request_info()


def handoff():
    first = booker(require_per_service_call_history_persistence=True)
    return HandoffBuilder(participants=[first]).with_start_agent(first)


REVIEWS = {"magentic": magentic, "sequential": sequential, "concurrent": concurrent, "group chat": group_chat}
"""Those whose question takes feedback or an approval."""


def factory(builder, **options):
    return lambda: builder(**options).build().as_agent(name="team")
