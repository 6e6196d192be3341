"""A tool that commits a row of its run's data does so once, with an async session beside a lazy object."""

import asyncio

import pytest
from django.utils.functional import SimpleLazyObject
from sqlalchemy import update
from sqlalchemy.ext.asyncio import AsyncSession, async_object_session, create_async_engine

from tests.integration.conversations import carts, shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.support.rows import Member
from zmqagents.conversations import Conversation, ask, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

OPTIONS = {"pydantic_ai": "deps", "agent_framework": "function_invocation_kwargs"}


@pytest.fixture
async def engine(monkeypatch, tmp_path):
    monkeypatch.setattr(Log, "folder", tmp_path)
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    async with engine.begin() as connection:
        await connection.run_sync(Member.metadata.create_all)
        await connection.exec_driver_sql("INSERT INTO member VALUES (1, 0), (2, 0)")
    yield engine
    await engine.dispose()


def agent_of(framework, tools):
    def adapted(tool):
        async def in_graph() -> str:
            """Calls the tool."""
            return await tool(pytest.importorskip("langgraph.runtime").get_runtime().context)

        async def with_kwargs(context: pytest.importorskip("agent_framework").FunctionInvocationContext) -> str:
            return await tool(context.kwargs)

        in_graph.__name__ = with_kwargs.__name__ = tool.__name__
        return in_graph if framework == "langgraph" else with_kwargs

    module = shops.scripted(framework)
    if framework in carts.FRAMEWORKS:
        return carts.agent_of(framework, tools)
    tools = list(map(adapted, tools))
    return module.create_agent(module.Model(), tools) if framework == "langgraph" else shops.agent_framework(tools)


async def approved(chat, asked):
    turn = await chat.answer({request.id: True for request in asked.requests})
    return (await turn.result()).text, list((await turn.status()).warnings)


@pytest.mark.parametrize("expire_on_commit", [True, False])
@pytest.mark.parametrize("framework", [*carts.FRAMEWORKS, "langgraph", "agent_framework"])
async def test_credit_that_was_spent_before_a_replay_is_not_granted_again(there, engine, framework, expire_on_commit):
    async def grant(deps):
        deps["user"].credit += 10
        await deps["db"].commit()
        return "granted"

    async def report(deps):
        await ask("Report?", kind="approval")
        return f"<{deps['user'].credit}>"

    async def options(_turn):
        async with AsyncSession(engine, expire_on_commit=expire_on_commit) as db:
            deps = {"db": db, "user": await db.get(Member, 1), "request": {"user": SimpleLazyObject(lambda: 1 / 0)}}
            yield {OPTIONS.get(framework, "context"): deps}

    await host(there, agent_of(framework, [grant, report]), name="shop", options=options)
    chat = Conversation(there, "shop", "ann")
    asked = await shops.as_job(chat, plan("hi", [call("grant")], [call("report")]))
    async with engine.begin() as connection:
        await connection.execute(update(Member).values(credit=Member.credit - 10))
    assert await approved(chat, asked) == ("Heard hi <0>", [])


async def test_concurrent_delegates_find_their_steps_after_their_rows_have_changed(there, engine):
    async def grant(member):
        member.credit += 10
        await async_object_session(member).commit()
        return "granted"

    async def serve(number):
        async with AsyncSession(engine) as db:
            await clerk.run(plan("hi", [call("grant")]), deps=await db.get(Member, number))
            return (await db.get(Member, number)).credit

    async def delegate(_):
        credits_now = await asyncio.gather(serve(1), serve(2))
        await ask("Report?", kind="approval")
        return f"<{sum(credits_now)}>"

    clerk = agent_of("pydantic_ai", [grant])
    await host(there, agent_of("pydantic_ai", [delegate]), name="shop")
    chat = Conversation(there, "shop", "ann")
    assert await approved(chat, await shops.as_job(chat, plan("hi", [call("delegate")]))) == ("Heard hi <20>", [])
