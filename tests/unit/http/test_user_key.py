"""``user_key`` takes the ids that a back end's rows have, or says how to write them."""

import uuid

import pytest

from zmqagents import User
from zmqagents.http import user_key


@pytest.mark.parametrize("key", [42, uuid.UUID(int=42), None])
def test_key_that_is_no_string_is_refused_with_the_way_out(key):
    with pytest.raises(TypeError, match=r"key=.*str\(row\.id\)"):
        user_key("ann", key)


@pytest.mark.parametrize("user", [7, uuid.UUID(int=7), User("7")])
def test_user_may_be_a_number_or_a_uuid(caplog, user):
    assert user_key(user, "c") == user_key(str(user), "c") != user_key("8", "c")
    assert not caplog.messages


def test_row_as_the_user_is_refused():
    class Customer:
        def __str__(self):
            return "ann"

    with pytest.raises(TypeError, match="Customer: pass the id"):
        user_key(Customer(), "c")


@pytest.mark.parametrize("user", [User("ann"), None])
def test_key_of_an_empty_id_is_the_prefix(user):
    assert user_key(user, "chat.1").removeprefix(user_key(user, "")) == "chat.1"
