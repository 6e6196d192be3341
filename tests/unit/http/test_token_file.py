"""A line of a token file is blank, a comment or the documented form. Any other is refused, with its cause."""

from __future__ import annotations

import pytest
from starlette.requests import Request

from zmqagents import ConfigError, User
from zmqagents.http import TokenFile

TOKEN, OTHER = "s3cret-0123456789", "s3cret-9876543210"
ADDRESS = "ann.lee@example.com"
PLACEHOLDERS = ["${}", "${{{}}}", "$({})", "%{}%", "{{{{.{}}}}}", "[{}]"]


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
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("line", ["änn {}", "  änn\t{} ", "änn\xa0{}\xa0"])
async def test_encoding_line_ends_and_blanks_change_nothing(load, caplog, line, end, encoding):
    lines = ["# users", "", line.format(TOKEN), "\ufeff  #from another file", f"\ufeffbob {OTHER} groups=b,a"]
    user_of = load(end.join(lines), encoding)
    assert (await user_of(TOKEN), await user_of(OTHER)) == ("änn", User("bob", {"a", "b"}))
    assert not caplog.records


@pytest.mark.parametrize("user", [ADDRESS, "shop:ann", "_cron", "+4917012345678", "@ann", "6f1c2a9e-77b1-4c0d", "YQ=="])
@pytest.mark.parametrize("token", [f"+/{TOKEN}==", f"id:{TOKEN}", f"p@{TOKEN}", f"'!{TOKEN}#", f"${TOKEN}"])
async def test_punctuation_within_a_user_or_token_is_part_of_it(load, user, token):
    user_of = load(f"{user} {token}\n")
    assert (await user_of(token), await user_of(TOKEN)) == (user, None)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (TOKEN, "only one word"),
        (ADDRESS, "only one word"),
        (f"ann:{TOKEN}", "only one word"),
        (f"ann,{TOKEN} groups=managers", "token is missing"),
        (f"{ADDRESS}  groups=managers,finance", "token is missing"),
        (f"{ADDRESS}  Group=managers,finance", "token is missing"),
        (f"{TOKEN} {ADDRESS}", "e-mail address"),
        (f"ann <{ADDRESS}>", "e-mail address"),
        ("see https://wiki.example.com/tokens", "a URL"),
        *((f"ann {form.format('ANNS_ACCESS_TOKEN')}", "a placeholder") for form in PLACEHOLDERS),
        ("ann <your-token-goes-here>", "a placeholder"),
        (f"{TOKEN} ann", "fewer than 16 characters"),
        (f"ann {TOKEN}é", "not printable ASCII"),
        (f'ann "{TOKEN}"', "token is in quotes"),
        (f'"ann {TOKEN}"', "user starts with a quote"),
        (f"ann: {TOKEN}", "user ends with a colon"),
        (f"// {TOKEN}", "only # starts a comment"),
        (f"ann #{TOKEN}", "a comment needs a line of its own"),
        (f"ann {TOKEN} # Ann", "a comment needs a line of its own"),
        ("ann ********************", "row of punctuation"),
        (f"ann {TOKEN} managers", "only groups="),
        (f"ann {TOKEN} groups=", "only groups="),
        (f"ann {TOKEN} groups=a, b", "only groups="),
        (f"ann {OTHER}", "line 1 has the same token"),
    ],
)
def test_invalid_line_is_refused_with_its_number_and_cause_but_not_its_text(load, line, cause):
    with pytest.raises(ConfigError, match=f"the token file .*file, .*line 4: [^;]*;?[^;]*{cause}") as caught:
        load(f"bob {OTHER}\n\n# a comment\n{line}\n")
    assert "s3cret" not in str(caught.value)
    assert "ann.lee" not in str(caught.value)


def test_error_lists_the_first_invalid_lines_and_counts_the_rest(load):
    with pytest.raises(ConfigError, match=r"line 1: .* fewer .*; line 2, line 3, line 4, line 5: .*; and 96 more\."):
        load("ann short\n" + "ann\n" * 100)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_file_in_utf_16_is_refused(load, encoding):
    with pytest.raises(ConfigError, match="iconv -f UTF-16"):
        load(f"ann {TOKEN}\r\n", encoding)


def test_error_for_another_encoding_says_how_to_save_the_file(load):
    with pytest.raises(ConfigError, match="line 2: it is not UTF-8 text: save the file as UTF-8"):
        load(f"bob {OTHER}\nänn {TOKEN}", "cp1252")
