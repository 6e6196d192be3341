"""Token files as people write them: a line's literal reading always counts, and its intended one too."""

from __future__ import annotations

import pytest
from starlette.requests import Request

from zmqagents import ConfigError, User
from zmqagents.http import TokenFile

TOKEN = "s3cret-0123456789"


@pytest.fixture
def load(tmp_path_factory):
    def load(text, encoding="utf-8"):
        path = tmp_path_factory.mktemp("users") / "file"
        path.write_bytes(text.encode(encoding))
        authenticate = TokenFile(path)
        return lambda token: authenticate(
            Request({"type": "http", "headers": [(b"authorization", f"Bearer {token}".encode())]})
        )

    return load


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line", ["änn {}", "änn\t{} ", 'änn "{}"', "'änn' '{}'", '"änn {}" '])
async def test_encoding_quotes_and_blanks_are_no_part_of_a_token(load, caplog, line, encoding):
    user_of = load(f"# users\r\n\r\n{line.format(TOKEN)}\r\n\ufeff# from another file\r\n", encoding)
    assert await user_of(TOKEN) == "änn"
    assert not caplog.records


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_file_in_utf_16_is_refused(load, encoding):
    with pytest.raises(ConfigError, match="iconv -f UTF-16"):
        load(f"ann {TOKEN}\r\n", encoding)


@pytest.mark.parametrize("line", ["ann:{}", "ann,{}", "ann;{};;", "ann={}", "ann|{}", '"ann","{}"', '"ann:{}"'])
async def test_line_with_another_separator_has_both_readings_and_a_warning(load, caplog, line):
    user_of = load(f"\n{line.format(TOKEN)}\n")
    assert await user_of(TOKEN) == "ann"
    assert await user_of(line.format(TOKEN)) == "default"
    [warning] = caplog.messages
    assert "line 2: the text before" in warning
    assert "ann" not in warning
    assert TOKEN not in warning


@pytest.mark.parametrize(
    ("line", "user"), [("ann = {}", "ann"), ("jürgen:{}", "jürgen"), ('"Ann Lee" {}', "Ann Lee"), ("'{}'", "default")]
)
async def test_line_gets_its_intended_user(load, line, user):
    assert await load(line.format(TOKEN))(TOKEN) == user


@pytest.mark.parametrize("user", ["ann:", "ann,", '"ann"', "\ufeffann"])
async def test_user_with_punctuation_keeps_the_name_under_which_its_agents_are_stored(load, caplog, user):
    assert await load(f"\n{user} {TOKEN}")(TOKEN) == user
    assert "count as part of its name" in caplog.text


@pytest.mark.parametrize(
    ("line", "user"), [(f"{TOKEN}==", "default"), (f"ann id:{TOKEN}", "ann"), (f"shop:ann id={TOKEN}", "shop:ann")]
)
async def test_separator_within_a_user_or_token_is_left_alone(load, caplog, line, user):
    user_of = load(line)
    assert await user_of(line.split()[-1]) == user
    assert await user_of(TOKEN) is None
    assert not caplog.records


async def test_token_with_real_quotes_still_authenticates(load):
    assert await load(f'ann "{TOKEN}"')(f'"{TOKEN}"') == "ann"


@pytest.mark.parametrize(("second", "user"), [("bob:{}", None), ("bob {}", "bob")])
async def test_shared_token_gets_no_intended_reading(load, caplog, second, user):
    user_of = load(f"ann:{TOKEN}\n{second.format(TOKEN)}")
    assert await user_of(TOKEN) == user
    assert "line 1: another user has the same token" in caplog.text


async def test_address_after_a_token_does_not_become_a_token(load):
    assert await load(f"{TOKEN},ann.lee@example.com")("ann.lee@example.com") is None


def test_error_for_another_encoding_says_how_to_save_the_file(load):
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        load(f"änn {TOKEN}", "cp1252")


@pytest.mark.parametrize("line", ["ann {} groups=a,b", '"ann" "{}"\tgroups=b,a ', "ann:{} groups=a,b"])
async def test_line_names_groups(load, line):
    user_of = load(f"{line.format(TOKEN)}\nbob {TOKEN}b\n")
    assert (await user_of(TOKEN), await user_of(f"{TOKEN}b")) == (User("ann", {"a", "b"}), "bob")


async def test_token_that_looks_like_groups_keeps_its_meaning(load, caplog):
    assert await load("ann groups=managers,finance")("groups=managers,finance") == "ann"
    assert "read as the token" in caplog.text
