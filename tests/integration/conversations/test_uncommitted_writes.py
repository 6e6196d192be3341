"""A tool that leaves writes uncommitted in the SQLAlchemy session from ``options`` fails before it is recorded."""

import asyncio
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

import pytest
from sqlalchemy import create_engine, insert, select, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from zmqagents import JobError, Retry
from zmqagents.conversations import Conversation, ask, host

pytestmark = pytest.mark.integration

ONCE = Retry(attempts=1)

current_session = ContextVar("current_session")


class Base(DeclarativeBase):
    pass


class Credit(Base):
    __tablename__ = "credit"
    id: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int] = mapped_column(default=0)


@dataclass(slots=True)
class Deps:
    db: Session


@pytest.fixture
def db(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Credit(id=1))
        session.commit()
        yield session
    engine.dispose()


def refused_if(is_refused):
    return pytest.raises(Exception, match="without committing") if is_refused else nullcontext()


def amounts(db):
    db.rollback()
    return list(db.scalars(select(Credit.amount)))


def add(db):
    db.add(Credit(amount=5))


def change(db):
    db.get(Credit, 1).amount = 5


def read(db):
    db.execute(text("WITH updates AS (SELECT 1) SELECT * FROM updates"))
    return list(db.scalars(select(Credit)))


def in_savepoint(db, row_id):
    with suppress(IntegrityError), db.begin_nested():
        add(db)
        db.execute(insert(Credit).values(id=row_id))


WRITES = {
    "add": add,
    "change": change,
    "delete": lambda db: db.delete(db.get(Credit, 1)),
    "flush": lambda db: (change(db), db.flush()),
    "autoflush": lambda db: (add(db), read(db)),
    "statement": lambda db: db.execute(update(Credit).values(amount=5)),
    "text": lambda db: db.execute(text("/* pay */ REPLACE INTO credit VALUES (1, 5)")),
    "cte": lambda db: db.execute(text("WITH a AS (SELECT 1) DELETE FROM credit")),
    "connection": lambda db: db.connection().execute(insert(Credit)),
    "bulk": lambda db: db.bulk_insert_mappings(Credit, [{"amount": 5}]),
    "savepoint": partial(in_savepoint, row_id=9),
    "after a commit": lambda db: (add(db), db.commit(), change(db)),
}
HARMLESS = {
    "read": read,
    "commit": lambda db: (add(db), db.commit()),
    "rollback": lambda db: (add(db), db.flush(), db.rollback()),
    "no match": lambda db: db.execute(update(Credit).where(Credit.id == 9).values(amount=5)),
    "same value": lambda db: setattr(db.get(Credit, 1), "amount", 0),
    "failed savepoint": partial(in_savepoint, row_id=1),
    "autocommit": lambda db: (db.connection(execution_options={"isolation_level": "AUTOCOMMIT"}), add(db), db.flush()),
}


async def run_tool(hosted, db, act, prepare=lambda db: None):
    async def tool():
        act(db)

    async def respond(turn):
        await turn.step("pay", tool)
        return "done"

    def options(_turn):
        prepare(db)
        try:
            yield {"deps": Deps(db)}
        finally:
            db.commit()

    await (await hosted(respond, options=options)).send("go")


@pytest.mark.parametrize("act", [*WRITES, *HARMLESS])
async def test_tool_fails_only_if_it_leaves_a_write(hosted, db, act):
    with refused_if(act in WRITES):
        await run_tool(hosted, db, (WRITES | HARMLESS)[act])


@pytest.mark.parametrize("prepare", ["add", "change", "flush", "statement"])
async def test_tool_that_reads_is_not_blamed_for_the_writes_of_options(hosted, db, prepare):
    await run_tool(hosted, db, read, WRITES[prepare])
    assert 5 in amounts(db)


async def test_clean_up_cannot_commit_the_write_of_a_refused_tool(hosted, db):
    with refused_if(True):
        await run_tool(hosted, db, WRITES["statement"], prepare=read)
    assert amounts(db) == [0]


@pytest.mark.parametrize("write", ["add", "change"])
@pytest.mark.parametrize("commits", [True, False])
async def test_tool_that_finishes_beside_an_open_write_is_not_blamed(hosted, db, write, commits):
    has_written, has_read = asyncio.Event(), asyncio.Event()

    async def pay():
        WRITES[write](db)
        has_written.set()
        await has_read.wait()
        if commits:
            db.commit()

    async def look():
        await has_written.wait()
        read(db)

    async def respond(turn):
        paying = asyncio.ensure_future(turn.step("pay", pay))
        await turn.step("look", look)
        has_read.set()
        await paying
        return await ask("Sure?")

    ann = await hosted(respond, options=lambda turn: nullcontext({"db": db}))
    with refused_if(not commits):
        [request] = (await ann.send("go")).requests
        assert (await ann.send(answers={request.id: "yes"})).text == "yes"
    assert has_read.is_set()


async def test_answer_stops_if_a_finished_tool_may_have_lost_a_change(hosted, db):
    has_begun = asyncio.Event()

    async def pay():
        await has_begun.wait()
        change(db)

    async def confirm():
        has_begun.set()
        await ask("Sure?")

    async def respond(turn):
        await asyncio.gather(turn.step("pay", pay), turn.step("confirm", confirm))

    ann = await hosted(respond, options=lambda turn: nullcontext({"db": db}))
    [request] = (await ann.send("go")).requests
    with pytest.raises(JobError, match="rolled back"):
        await ann.send(answers={request.id: "yes"})


@pytest.mark.slow
@pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents, shops.agentchat_team, shops.workflow])
async def test_retry_never_reports_a_credit_that_was_rolled_back(there, db, build, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    engine = create_async_engine(db.bind.url.set(drivername="sqlite+aiosqlite"))
    session, runs = AsyncSession(engine), []

    async def credit() -> str:
        """Credit the user."""
        await current_session.get().execute(update(Credit).values(amount=Credit.amount + 5))
        runs.append("credit")
        if len(runs) > 1:
            await session.commit()
        return "<credited>"

    async def options(_turn):
        async with session:
            current_session.set(session)
            yield {}

    await host(there, lambda: build([credit]), name="shop", options=options)
    turn = await Conversation(there, "shop", "ann").submit(plan("hi", [call("credit")]), retry=ONCE)
    with refused_if(True):
        await turn.result()
    await (await turn.job()).retry()
    assert "credited" in (await turn.result()).text
    await engine.dispose()
    assert (len(runs), amounts(db)) == (2, [5])
