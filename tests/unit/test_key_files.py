"""A line of a key file is blank, a comment or one key. Any other refuses the file, with its cause."""

import random

import pytest

from zmqagents.cli.target import Target
from zmqagents.config import keys_from_environment, keys_from_file, make_config
from zmqagents.errors import ConfigError
from zmqagents.keys import canonical_key, forwarder_key

KEY, OTHER = (canonical_key(letter * 32, "shop") for letter in "ab")  # the same in parallel test processes
FORWARDER_KEY = forwarder_key(KEY, "shop")
VARIABLE = "ZMQAGENTS_CLUSTER_KEY_FILE"

MEMBERS = {
    "a runtime": lambda path: make_config({}, {VARIABLE: path}).cluster_keys(),
    "a command": lambda path: Target(key_file=path).config().cluster_keys(),
}
READERS = {
    **MEMBERS,
    "a forwarder": lambda path: tuple(keys_from_file(path, "--key-file").values()),
    "a host": lambda path: tuple(keys_from_environment({VARIABLE: path}).values()),
}


@pytest.fixture
def write(tmp_path):
    def write(text):
        (tmp_path / "cluster.key").write_bytes(text.encode(errors="surrogateescape"))
        return str(tmp_path / "cluster.key")

    return write


@pytest.mark.parametrize("reader", READERS)
def test_row_of_number_signs_is_a_comment(write, reader):
    assert READERS[reader](write(f"# The shop's key\n{'#' * 40}\n{KEY}\n  #{OTHER}\n")) == (KEY,)


@pytest.mark.parametrize("key", ["+/" + "a1" * 16 + "=", "!?$%" + "a1#" * 10], ids=["base64", "password"])
def test_self_chosen_key_may_have_punctuation(write, key):
    assert MEMBERS["a runtime"](write(f"{key}\n{KEY}")) == (key, KEY)


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("-" * 40, "row of punctuation"),
        ("=====================shop=====================", "row of punctuation"),
        ("platform-team.on-call@shop.example.com", "an e-mail address"),
        ("https://wiki.example.com/operations/keys", "a URL"),
        ("${ZMQAGENTS_CLUSTER_KEY_OF_PRODUCTION}", "a placeholder"),
        (f"{KEY} {OTHER}", "several words"),
        (f"{KEY} # the new one", "several words"),
        (f"{KEY}\ufeff{OTHER}", "several words"),
        (KEY + OTHER, "two keys"),
        (f"'{KEY}'", "in quotes"),
        (f"KEY={KEY}", "remove any name"),
        (KEY[:-1], "checksum is wrong"),
        ("short-s3cret", "not a key"),
        ("# caf\udce9", "not UTF-8"),
    ],
)
def test_invalid_line_is_refused_with_its_number_and_cause_but_not_its_text(write, reader, line, cause):
    with pytest.raises(ConfigError, match=rf"cluster\.key', line 3\b.*{cause}") as caught:
        READERS[reader](write(f"# keys\n\n{line}\n{OTHER}\n"))
    assert not any(secret in str(caught.value) for secret in (KEY[5:20], OTHER[5:20], "s3cret"))


@pytest.mark.parametrize("reader", MEMBERS)
def test_member_refuses_a_forwarder_key_by_its_line(write, reader):
    with pytest.raises(ConfigError, match="line 2 is a forwarder key"):
        MEMBERS[reader](write(f"{KEY}\n{FORWARDER_KEY}\n"))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"#{KEY}\n", "it has no key"),
        (f"{KEY}\n\n{OTHER}\n{KEY}", "line 4 has a third key"),
        (f"{KEY}\n{FORWARDER_KEY}", "lines 1 and 2: one key is a forwarder key"),
        (FORWARDER_KEY[:-1], "line 1 begins like .*--forwarder`, but its checksum is wrong"),
    ],
    ids=["none", "three", "two kinds", "cut off"],
)
def test_file_with_the_wrong_keys_is_refused(write, text, cause):
    with pytest.raises(ConfigError, match=cause):
        READERS["a forwarder"](write(text))


def test_no_word_of_a_comment_becomes_a_key(write):
    pick = random.Random(1).choice
    for _ in range(200):
        comments = [
            pick(["", " ", "\t", "\ufeff"]) + pick(["#", "# ", "##"]) + pick("x \v\f\x1c\x85\u2028") + word
            for word in (OTHER, "#" * 40, "a-heading-of-more-than-32-characters")
        ]
        comments.insert(pick(range(4)), pick(["", " ", "\ufeff"]) + KEY + pick(["", " ", "\t"]))
        assert READERS["a forwarder"](write(pick(["\n", "\r\n", "\r"]).join(comments))) == (KEY,)
