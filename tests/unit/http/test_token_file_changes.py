"""A token file that changes under a running server, in virtual time."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import sys
from types import SimpleNamespace

import pytest
from starlette.requests import Request

from zmqagents import User
from zmqagents.http import TokenFile, token_file

ANN, BOB, NEW = "a1" * 16, "b2" * 16, "c3" * 16
BOTH = f"ann {ANN}\nbob {BOB}\n"


class Server:
    """Each request comes a minute after the last. ``writes`` are made one by one while a request waits."""

    def __init__(self, path):
        self.path, self.now_s, self.writes = path, 0.0, []

    def start(self, text):
        self.path.write_text(text)
        self.authenticate = TokenFile(self.path)

    async def sleep(self, delay_s):
        self.now_s += delay_s
        if self.writes:
            self.path.write_text(self.writes.pop(0))

    async def user_of(self, token):
        headers = [(b"authorization", f"Bearer {token}".encode())]
        return await self.authenticate(Request({"type": "http", "headers": headers}))

    async def users(self, *tokens):
        found = []
        for token in tokens:
            self.now_s += 60
            found.append(await self.user_of(token))
        return found


@pytest.fixture
def server(tmp_path_factory, monkeypatch):
    server = Server(tmp_path_factory.mktemp("users") / "file")
    monkeypatch.setattr(token_file, "time", SimpleNamespace(monotonic=lambda: server.now_s))
    monkeypatch.setattr(token_file, "asyncio", SimpleNamespace(sleep=server.sleep, wrap_future=asyncio.wrap_future))
    server.start(BOTH)
    return server


async def test_deletions_additions_and_groups_count_from_the_next_request(server, caplog):
    server.path.write_text(f"bob {BOB} groups=managers\ncarol {NEW}\n")
    assert await server.users(ANN, BOB, NEW) == [None, User("bob", {"managers"}), "carol"]
    assert not caplog.records


async def test_no_concurrent_request_gets_in_after_a_quiet_time(server):
    server.path.write_text(f"bob {BOB}\n")
    server.now_s += 3_600
    assert await asyncio.gather(*(server.user_of(ANN) for _ in range(5))) == 5 * [None]


async def test_unaffected_token_does_not_wait(server):
    server.path.write_text(f"bob {BOB}\n")
    assert (await server.users(BOB), server.now_s) == (["bob"], 60)


@pytest.mark.parametrize("text", [f"bob {BOB}", f"bob {BOB}\n# ann {ANN}"])
async def test_deletion_needs_no_final_line_break(server, text):
    server.path.write_text(text)
    assert await server.users(ANN, BOB) == [None, "bob"]


async def test_file_that_never_had_a_final_line_break_needs_none(server):
    server.start(f"ann {ANN}")
    server.path.write_text(f"ann {ANN[:20]}")
    assert await server.users(ANN, ANN[:20]) == [None, None]
    server.path.write_text(f"ann {NEW}")
    assert await server.users(ANN, NEW) == [None, "ann"]


@pytest.mark.parametrize(("before", "after"), [(f"ann {ANN}\n", ""), (BOTH, "# nobody\n"), (BOTH, "\n"), (BOTH, "")])
async def test_last_token_can_be_deleted(server, before, after):
    server.start(before)
    server.path.write_text(after)
    assert await server.users(ANN) == [None]
    server.path.write_text(before)
    assert await server.users(ANN) == ["ann"]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"ann\n", "only one word"),
        (b"ann  groups=managers,finance\n", "token is missing"),
        (b"\xe4nn %s\n" % NEW.encode(), "not UTF-8"),
        (f"ann {NEW}\n".encode("utf-16-be"), "not UTF-8"),
        (f"ann {ANN[:20]}".encode(), "half-written"),
    ],
)
async def test_deleted_token_ends_although_a_line_is_invalid(server, caplog, line, cause):
    server.path.write_bytes(f"bob {BOB} groups=a\n".encode() + line)
    assert await server.users(ANN, BOB, ANN[:20], NEW) == [None, User("bob", {"a"}), None, None]
    [record] = caplog.records
    assert (record.levelname, record.zmqagents_name) == ("ERROR", "token-file-invalid")
    assert all(text in record.getMessage() for text in (str(server.path), "line 2", cause))
    assert not any(token[:8] in caplog.text for token in (ANN, BOB, NEW))


async def test_token_that_two_lines_share_admits_nobody(server):
    server.path.write_text(f"carol {ANN}\n{BOTH}")
    assert await server.users(ANN, BOB) == [None, "bob"]


async def test_deleted_file_admits_nobody_until_it_is_back(server, caplog):
    server.path.unlink()
    assert await server.users(ANN, BOB) == [None, None]
    assert [(record.levelname, record.zmqagents_name) for record in caplog.records] == [("ERROR", "token-file-invalid")]
    server.path.write_text(f"bob {BOB}\n")
    assert await server.users(ANN, BOB) == [None, "bob"]


@pytest.mark.parametrize("gap", [lambda path: path.unlink(), lambda path: path.write_text("")])
async def test_file_that_is_gone_or_empty_for_a_moment_locks_nobody_out(server, gap):
    gap(server.path)
    server.writes = [BOTH]
    assert await server.users(ANN) == ["ann"]


@pytest.mark.parametrize(
    ("code", "user", "event"),
    [(errno.EACCES, None, "token-file-invalid"), (errno.EMFILE, "ann", "token-file-unavailable")],
)
async def test_failed_read_revokes_unless_the_host_is_at_fault(server, monkeypatch, caplog, code, user, event):
    def fail(_path):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(token_file, "read_bytes", fail)
    assert await server.users(ANN, ANN) == [user, user]
    assert [record.zmqagents_name for record in caplog.records] == [event]


async def test_no_part_of_a_line_admits_anyone_however_often_its_writer_stalls(server):
    line = f"carol.longname@example.com {NEW} groups=managers-in-training"
    server.path.write_text("")
    assert await server.users(ANN) == [None]
    for length in range(1, len(line) + 1):
        server.path.write_text(f"ann {ANN}\n{line[:length]}")
        assert await server.users(line[:length].rsplit(maxsplit=1)[-1], NEW, ANN) == [None, None, "ann"]


def spoiled(pick, user, token):
    """A line that has been commented out, or has lost its form in one of the ways in which people edit it."""
    blank, breaker = pick([" ", "\t", "  ", "\xa0"]), pick("\v\f\x1c\x85\u2028\u2029")
    words = pick(
        [
            [pick(["#", " #", "\ufeff#", "# old: ", f"# old{breaker}"]) + user, token],
            [pick(["//", ";", "-", "*", "--"]), token],
            [pick([user, token, "#" * 40, "=" * 40])],
            [user + pick(":,;=|") + token],
            [user + pick(":,;"), token],
            [user, "groups=managers,finance"],
            [user, "#" + token],
            [user, f'"{token}"'],
            [token, user],
            [user, token, pick([user, "#", "groups=", "groups=a,"])],
        ]
    )
    return blank.join(words) + pick(["", blank])


@pytest.mark.parametrize("seed", range(5))
async def test_no_word_of_a_comment_or_an_invalid_line_becomes_a_token(server, seed):
    chance = random.Random(seed)
    credentials = [(f"user{number}@shop.example.com", chance.randbytes(16).hex()) for number in range(40)]
    valid = dict(credentials[:5])
    invalid = [spoiled(chance.choice, *credential) for credential in credentials[5:]]
    lines = [*invalid, *map(" ".join, valid.items())]
    chance.shuffle(lines)
    server.path.write_bytes("".join(line + chance.choice(["\n", "\r\n"]) for line in lines).encode())
    assert await server.users(*valid.values()) == list(valid)
    words = {word for text in (*invalid, *map(" ".join, credentials[5:])) for word in text.split()}
    assert {await server.user_of(word) for word in words} == {None}


async def test_file_that_is_written_line_by_line_locks_nobody_out(server):
    lines = [f"user{number} {NEW}{number}\n" for number in range(10)] + [BOTH]
    server.writes = ["".join(lines[:count]) for count in range(2, len(lines) + 1)]
    server.path.write_text(lines[0])
    assert await server.users(BOB) == ["bob"]


async def test_file_that_never_stops_changing_still_revokes(server):
    server.writes = [f"# version {number}\nbob {BOB}\n" for number in range(1_000)]
    server.path.write_text(server.writes.pop())
    assert await server.users(ANN, BOB) == [None, "bob"]
    assert server.writes


@pytest.mark.skipif(sys.platform == "win32", reason="it needs /dev/fd")
async def test_pipe_is_read_once(server):
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        os.write(writer, f"ann {ANN}\n".encode())
        os.close(writer)
        server.authenticate = TokenFile(f"/dev/fd/{reader}")
        assert await server.users(ANN, ANN) == ["ann", "ann"]
