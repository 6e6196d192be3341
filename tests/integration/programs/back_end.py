"""A FastAPI application with its own tables and login, which hosts an agent. For ``uvicorn --factory``.

A message is ``STORY ID TEXT``. The model calls one tool for it. What it does next depends on the story, and on files in
the working directory.
"""

# ruff: noqa: ASYNC110, ASYNC240 - the test steers the model through files

import asyncio
import json
import logging
import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import jwt
from fastapi import FastAPI, Request
from pydantic_ai import Agent, ModelHTTPError, RunContext, Tool
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from tests.integration.http.accounts import SIGNING_KEY, Account, Credit
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host, tool_call_key
from zmqagents.http import create_app


@dataclass
class Deps:
    db: AsyncSession
    account: Account


async def add_credit(ctx: RunContext[Deps], reason: str) -> str:
    ctx.deps.account.balance += 10
    ctx.deps.db.add(Credit(key=tool_call_key(), account=ctx.deps.account.id, reason=reason))
    await ctx.deps.db.commit()
    return f"Credited: {reason}"


async def model(messages, _info):
    last = messages[-1].parts[-1]
    if last.part_kind == "user-prompt":
        tool = "refund" if last.content.startswith(("approve", "deny")) else "add_credit"
        yield {0: DeltaToolCall(tool, json.dumps({"reason": last.content}))}
        return
    _, story, turn, *_ = last.content.split()
    if story in {"fail", "stop", "kill"} and not Path(f"{turn}.released").exists():
        if story == "fail":
            raise ModelHTTPError(503, "scripted")
        Path(f"{turn}.waiting.{os.getpid()}").touch()
        while not Path(f"{turn}.released").exists():
            await asyncio.sleep(0.05)
    yield last.content


def authenticate(request):
    token = request.headers.get("Authorization", "").removeprefix("Bearer ")
    try:
        return jwt.decode(token, SIGNING_KEY, ["HS256"])["sub"]
    except jwt.InvalidTokenError:
        return None


def build():
    logging.basicConfig(level=logging.INFO)
    engine = create_async_engine(os.environ["DATABASE_URL"])
    sessions = async_sessionmaker(engine)  # by default, a commit expires the row in deps
    runtime = ZmqAgentRuntime()
    tools = [add_credit, Tool(add_credit, name="refund", requires_approval=True)]
    agent = Agent(FunctionModel(stream_function=model), deps_type=Deps, tools=tools)

    async def options(turn):
        async with sessions() as db:
            yield {"deps": Deps(db, await db.get(Account, int(turn.identity.user.id)))}

    @asynccontextmanager
    async def lifespan(_app):
        async with runtime:
            await host(runtime, agent, name="support", options=options)
            yield
        await engine.dispose()

    app = FastAPI(lifespan=lifespan)
    app.mount("/api", create_app(runtime, conversations=["support"], authenticate=authenticate))

    @app.get("/balance")
    async def balance(request: Request):
        async with sessions() as db:
            return (await db.get(Account, int(authenticate(request)))).balance

    return app
