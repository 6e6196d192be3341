"""However a store's address is mistyped, no error, log line or description has a part of its password."""

from __future__ import annotations

import traceback

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict

from zmqagents.errors import ConfigError
from zmqagents.state import describe_store, open_store

SECRET = "qz"
SCHEMES = ["postgresql", "postgresql+psycopg", "jdbc:postgresql", "redis", "redis+sentinel", "unix", "sqlite", "x", ""]
SCHEMES += ["valkey"]
PLACES = ["ann:{}@db:1/0", ":{}@db", "ann:{}@[::1/0", "ann:{}@db/0?wrong=1", "db/0?password={}", "db?password={}"]
PLACES += [f"db/0{glue}password={{}}" for glue in ("&", ";", " ", "?sslmode=allow?")] + ["db:1,password={}"]
PLACES += ["ann:{}@db/0?ssl=require&supa=x", "ann:{}@%2Fcloudsql%2Fa%3Ab/0", "/0?host=/cloudsql/a:b&password={}"]

glue = st.text("/?#@:%&=,;[] '\"\\\n\0ü℀1", max_size=2)
passwords = st.lists(glue, min_size=2, max_size=4).map(SECRET.join)
urls = st.tuples(*map(st.sampled_from, (SCHEMES, ["://", "://", "://", ":/", ":///", ":", "//"], PLACES))).map("".join)
forms = urls | st.sampled_from(["host=db password={}", "Host=db;Pwd={}", "ann:{}@db", "redis://ann:x{}/0"])
wrappers = st.sampled_from(["{}", "{}", '"{}"', "'{}", " {}\n", "STATE={}", "psql '{}'"])


def shown_by_client(engine):
    """The settings that connection errors quote. Nothing connects here."""
    if hasattr(engine, "_path"):
        return str(engine._path)
    options = engine._topology._options if hasattr(engine, "_topology") else conninfo_to_dict(engine._options)
    return str({name: value for name, value in options.items() if name != "password"})


@settings(max_examples=500)
@given(wrappers, forms, passwords)
@example("{}", "redis://ann:{}@db", "@qz?qz")
@example("{}", "redis://db:1,password={}", "@qz")
@example("{}", "postgresql://ann:{}@db", "qz\0")
def test_password_is_never_shown(wrapper, form, password):
    if form.endswith("x{}/0"):
        password = password.replace("@", "")  # that would make a correct URL with another password
    state = wrapper.format(form.format(password))
    try:
        shown = shown_by_client(open_store(state).engine)
    except ConfigError as error:
        shown = "".join(traceback.format_exception(error.with_traceback(None)))
    assert SECRET not in shown + describe_store(state)


@pytest.mark.parametrize("state", [b"redis://:qz@db", ["redis://:qz@db"], {"password": "qz"}])
def test_setting_of_another_type_is_not_quoted(state):
    with pytest.raises(ConfigError) as raised:
        open_store(state)
    assert SECRET not in str(raised.value)
