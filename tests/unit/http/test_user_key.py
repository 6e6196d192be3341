"""``user_key`` takes the ids that a back end's rows have, or says how to write them."""

import uuid

import pytest

from zmqagents.http import user_key


@pytest.mark.parametrize("key", [42, uuid.UUID(int=42), None])
def test_key_that_is_no_string_is_refused_with_the_way_out(key):
    with pytest.raises(TypeError, match=r"key=.*str\(row\.id\)"):
        user_key("ann", key)


def test_user_may_be_a_number():
    assert user_key(7, "c") == user_key("7", "c") != user_key("8", "c")
