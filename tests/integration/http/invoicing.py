"""A graph that keeps a customer's id in its state, and two ways to send it data."""

import httpx
from langgraph.graph import START, MessagesState, StateGraph

from zmqagents.conversations import Conversation
from zmqagents.http import create_app, user_key

DATA = {"customer": 2, "language": "es"}


class Support(MessagesState):
    customer: int
    language: str


def describe(state):
    return {"messages": [("ai", f"{state.get('customer')} {state.get('language')} {state['messages'][-1].text}")]}


def support():
    return StateGraph(Support).add_node(describe).add_edge(START, "describe").compile()


async def put(runtime, name, user, **body):
    """The text of a turn that is sent by HTTP."""
    login = {"authenticate": lambda _: user} if user else {"no_login": True}  # earlier releases run this, with a user
    app = create_app(runtime, conversations=[name], **login)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        (await client.put(f"/conversations/{name}/c/turns/m1", json=body)).raise_for_status()
    return (await Conversation(runtime, name, user_key(user, "c")).turn("m1").result()).text


async def submit(runtime, name):
    turn = await Conversation(runtime, name, "python").submit("Hi", data=DATA, turn_id="m1")
    return (await turn.result()).text
