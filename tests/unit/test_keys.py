"""Cluster keys: their form, and the derivation of SPEC.md section 11."""

from __future__ import annotations

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.agents import Echo, agent
from tests.support.clusters import new_cluster, within
from tests.support.messages import Text
from zmqagents.errors import ConfigError
from zmqagents.keys import canonical_key, check_key, curve_secret, hkdf_sha256, logger, make_key

KEY = make_key()
SELF_CHOSEN = "correct-horse-battery-staple-and-more"

# RFC 5869, appendix A.1 to A.3: material, salt, info, output.
VECTORS = [
    (
        "0b" * 22,
        "000102030405060708090a0b0c",
        "f0f1f2f3f4f5f6f7f8f9",
        "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865",
    ),
    (
        bytes(range(0x50)).hex(),
        bytes(range(0x60, 0xB0)).hex(),
        bytes(range(0xB0, 0x100)).hex(),
        (
            "b11e398dc80327a1c8e7f78c596a49344f012eda2d4efad8a050cc4c19afa97c59045a99cac7827271cb41c65e590e09da3275600c2f09b83"
            "67793a9aca3db71cc30c58179ec3e87c14c01d5c1f3434f1d87"
        ),
    ),
    (
        "0b" * 22,
        "",
        "",
        "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d9d201395faa4b61a96c8",
    ),
]


@pytest.mark.parametrize(("material", "salt", "info", "output"), VECTORS)
def test_hkdf_gives_what_rfc_5869_says(material: str, salt: str, info: str, output: str) -> None:
    made = hkdf_sha256(bytes.fromhex(material), salt=bytes.fromhex(salt), info=bytes.fromhex(info))
    assert made == bytes.fromhex(output)[:32]


def test_secret_is_that_of_the_specification() -> None:
    key = check_key("zak1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh958vtZ", "cluster_key")
    made = curve_secret(key, "default")
    assert made.hex() == "6b41d77ff25f4bd602319e580cd6b5fe9db60e95327179a35ef83577de14dcff"


def test_secret_depends_on_key_and_cluster() -> None:
    assert len({curve_secret(key, cluster) for key in (KEY, make_key()) for cluster in ("one", "two")}) == 4


def test_new_keys_are_accepted_and_differ() -> None:
    assert check_key(KEY, "cluster_key") == KEY != make_key()


@given(
    place=st.integers(5, len(KEY) - 1),
    character=st.sampled_from(string.ascii_letters + string.digits + "-_=. é"),
)
def test_key_with_one_wrong_character_is_refused_and_not_shown(place: int, character: str) -> None:
    typed = KEY[:place] + character + KEY[place + 1 :]
    if typed == KEY:
        return
    with pytest.raises(ConfigError, match="copy it again") as caught:
        check_key(typed, "cluster_key")
    assert KEY[10:20] not in str(caught.value)


@pytest.mark.parametrize(
    "typed",
    [KEY[:-1], KEY + "A", KEY + "\n", KEY[:9] + KEY[10] + KEY[9] + KEY[11:] + " "],
    ids=["shorter", "longer", "with a line's end", "two swapped"],
)
def test_truncated_key_is_refused(typed: str) -> None:
    with pytest.raises(ConfigError, match="copy it again"):
        check_key(typed, "cluster_key")


@pytest.mark.parametrize(
    "value", [None, 5, b"x" * 40, "", "x" * 31, "x" * 1_025, "with space" * 4, "x" * 40 + "\n", "é" * 40]
)
def test_invalid_key_is_refused_with_advice_and_is_not_shown(value: object) -> None:
    with pytest.raises(ConfigError, match=r"the_setting .*`zmqagents keygen`") as caught:
        check_key(value, "the_setting")
    assert not value or str(value) not in str(caught.value)


@pytest.mark.parametrize("key", ["!" * 32, "~" * 1_024], ids=["shortest", "longest"])
def test_self_chosen_key_is_accepted(key):
    assert check_key(key, "cluster_key") == key


def test_self_chosen_key_is_stretched_as_the_specification_says():
    assert canonical_key(SELF_CHOSEN, "default") == "zak1-oo0j_u7YzvjaMOgL8E9AnUxqFGF0kd1uLODwrRMB3RwY56Jl"
    assert canonical_key(SELF_CHOSEN, "other") != canonical_key(SELF_CHOSEN, "default")


async def test_self_chosen_key_warns_once_and_admits_its_equivalent(caplog):
    logger.forget("key-self-chosen")
    async with new_cluster() as cluster:
        await cluster.host(Echo, cluster_key=SELF_CHOSEN)
        for key in (SELF_CHOSEN, canonical_key(SELF_CHOSEN, cluster.name)):
            caller = await cluster.host(cluster_key=key)
            assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")
    assert caplog.text.count("self-chosen") == 1
    assert SELF_CHOSEN not in caplog.text
