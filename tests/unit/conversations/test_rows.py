"""Looking at a mapped object loads nothing, and a replay never writes a committed change again."""

import json
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from django.apps.registry import Apps, apps
from django.conf import UserSettingsHolder, global_settings, settings
from django.db import models
from django.utils.functional import SimpleLazyObject
from sqlalchemy import ForeignKey, create_engine, event, text
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    make_transient_to_detached,
    mapped_column,
    relationship,
)

from tests.support.rows import Member
from zmqagents.conversations.replay.deps import DepsWatcher


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    credit: Mapped[int]


class Card(MappedAsDataclass, Base):
    __tablename__ = "card"
    id: Mapped[int] = mapped_column(primary_key=True)
    holder_id: Mapped[int] = mapped_column(ForeignKey("holder.id"))
    credit: Mapped[int]


class Holder(MappedAsDataclass, Base):
    __tablename__ = "holder"
    id: Mapped[int] = mapped_column(primary_key=True)
    credit: Mapped[int]
    cards: Mapped[list[Card]] = relationship(default_factory=list)


@dataclass
class Deps:
    user: Any
    count: int = 0


class Pair(NamedTuple):
    user: Any


PLACES = {"root": lambda row: row, "field": Deps, "list": lambda row: Deps([row]), "dict": lambda row: {"user": row}}


@pytest.fixture
def warnings(monkeypatch):
    texts = []
    monkeypatch.setattr(
        "zmqagents.conversations.replay.deps.warn_of_tool_change", lambda _name, text: texts.append(text)
    )
    return texts


@pytest.fixture(params=[True, False], ids=["expiring", "retaining"])
def db(request):
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    Member.metadata.create_all(engine)
    with Session(engine, expire_on_commit=request.param) as session:
        session.add_all(cls(id=1, credit=0) for cls in (Customer, Holder, Member))
        session.commit()
        session.close()
        yield session
    engine.dispose()


def journal_of(deps, *tools, **options):
    watcher, changes = DepsWatcher({"deps": deps}, **options), []
    for tool in tools:
        watcher.begin()
        tool()
        changes += watcher.take_changes()
        watcher.end()
    return json.loads(json.dumps(changes))


def grant(row, then=lambda: None):
    def tool():
        row.credit += 10
        then()

    return tool


def credit_after_replay(db, cls, journal, place=Deps, *, stored=0):
    db.close()
    db.execute(text(f"UPDATE {cls.__tablename__} SET credit = {stored}"))
    DepsWatcher({"deps": place(db.get(cls, 1))}).apply(journal)
    db.commit()
    return db.scalar(text(f"SELECT credit FROM {cls.__tablename__}"))


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("cls", [Customer, Holder, Member])
def test_committed_change_is_neither_loaded_nor_written_again(db, warnings, cls, place):
    row, queries = db.get(cls, 1), []
    event.listen(db, "do_orm_execute", queries.append)
    journal = journal_of(place(row), grant(row, db.commit), lambda: None)
    assert queries == []
    assert (credit_after_replay(db, cls, journal, place), warnings) == (0, [])


@pytest.mark.parametrize("cls", [Holder, Member])
@pytest.mark.parametrize("then", ["in_transaction", "flush", "begin_nested"])
class TestUncommittedChange:
    def test_is_restored(self, db, warnings, cls, then):
        journal = journal_of(Deps(row := db.get(cls, 1)), grant(row, getattr(db, then)))
        assert (credit_after_replay(db, cls, journal), warnings) == (10, [])

    @pytest.mark.parametrize("end", ["commit", "rollback"])
    def test_is_taken_back_if_a_later_tool_has_ended_its_transaction(self, db, warnings, cls, then, end):
        journal = journal_of(Deps(row := db.get(cls, 1)), grant(row, getattr(db, then)), getattr(db, end))
        assert (credit_after_replay(db, cls, journal), warnings) == (0, [])

    def test_yields_to_another_writer(self, db, warnings, cls, then):
        journal = journal_of(Deps(row := db.get(cls, 1)), grant(row, getattr(db, then)))
        assert (credit_after_replay(db, cls, journal, stored=7), len(warnings)) == (7, 1)


@pytest.mark.parametrize("db", [False], indirect=True)
@pytest.mark.parametrize(("cached", "warning_count"), [(0, 1), (10, 0), (7, 0)])
def test_row_from_a_cache_that_lacks_a_committed_change_gives_a_warning(db, warnings, cached, warning_count):
    journal = journal_of(Deps(row := db.get(Member, 1)), grant(row, db.commit))
    make_transient_to_detached(copy := Member(id=1, credit=cached))
    DepsWatcher({"deps": Deps(copy)}).apply(journal)
    assert (copy.credit, len(warnings)) == (cached, warning_count)


def test_uncommitted_change_after_a_committed_one_is_restored(db, warnings):
    journal = journal_of(Deps(row := db.get(Member, 1)), grant(row, db.commit), grant(row))
    assert (credit_after_replay(db, Member, journal, stored=10), warnings) == (20, [])


@pytest.mark.parametrize(("cls", "place"), [(Customer, "field"), (Member, "list")])
def test_uncommitted_change_in_an_opaque_row_gives_a_warning(db, warnings, cls, place):
    journal = journal_of(PLACES[place](row := db.get(cls, 1)), grant(row, db.flush))
    assert (credit_after_replay(db, cls, journal, PLACES[place]), len(warnings)) == (0, 1)


@pytest.mark.parametrize(("then", "warning_count"), [("flush", 1), ("commit", 0)])
def test_change_in_a_related_row_gives_a_warning_unless_it_is_committed(db, warnings, then, warning_count):
    (row := db.get(Holder, 1)).cards.append(Card(id=1, holder_id=1, credit=0))
    db.commit()
    credit_after_replay(db, Holder, journal_of(Deps(row), grant(row.cards[0], getattr(db, then))))
    assert len(warnings) == warning_count


@pytest.mark.parametrize(("stored", "warning_count"), [(0, 1), (10, 0)])
def test_change_that_release_0_8_0_has_recorded_is_not_written(db, warnings, stored, warning_count):
    journal = journal_of(Deps(row := Member(id=1, credit=0)), grant(row))  # it took every row for plain data
    assert (credit_after_replay(db, Member, journal, stored=stored), len(warnings)) == (stored, warning_count)


@dataclass
class Party:
    leader: Member
    guests: list[Member]


def test_copies_in_persisted_fields_get_a_committed_change(db):
    row, persisted = db.get(Member, 1), ["leader", "guests"]
    journal = journal_of(Party(row, [row]), grant(row, lambda: (db.commit(), db.refresh(row))), persisted=persisted)
    party = Party(Member(id=1, credit=0), [Member(id=1, credit=0)])
    DepsWatcher({"deps": party}, persisted=persisted).apply(journal)
    assert (party.leader.credit, party.guests[0].credit) == (10, 10)


@pytest.fixture
def profile(monkeypatch):
    """A model of Django without a database, so that any query raises."""
    monkeypatch.setitem(vars(settings), "_wrapped", UserSettingsHolder(global_settings))
    monkeypatch.setattr(apps, "apps_ready", True)

    class Profile(models.Model):
        id = models.IntegerField(primary_key=True)
        credit = models.IntegerField()
        deferred = models.TextField()

        class Meta:
            app_label = db_table = "profile"
            apps = Apps()

    return lambda credit: Profile.from_db("absent", ["id", "credit"], [1, credit])


@pytest.mark.parametrize("place", ["root", "field"])
@pytest.mark.parametrize(("stored", "warning_count"), [(0, 1), (10, 0)])
def test_model_of_django_keeps_the_value_of_the_database(profile, warnings, place, stored, warning_count):
    journal = journal_of(PLACES[place](row := profile(0)), grant(row))
    DepsWatcher({"deps": PLACES[place](loaded := profile(stored))}).apply(journal)
    assert (loaded.credit, len(warnings)) == (stored, warning_count)


@pytest.mark.parametrize("place", [*PLACES.values(), Pair, lambda user: SimpleNamespace(user=user)])
def test_lazy_objects_and_querysets_stay_unevaluated(profile, warnings, place):
    def create():
        return {"lazy": place(SimpleLazyObject(pytest.fail)), "rows": place(type(profile(0)).objects.using("absent"))}

    journal = journal_of(deps := create(), lambda: deps.update(count=1))
    DepsWatcher({"deps": (replayed := create())}).apply(journal)
    assert (replayed["count"], warnings) == (1, [])


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_evaluating_a_lazy_object_is_no_change(profile, place):
    user = SimpleLazyObject(lambda: profile(0))
    assert journal_of(place(user), lambda: user.credit) == []
