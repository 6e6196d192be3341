"""A token file that changes under a running server, in virtual time."""

from __future__ import annotations

import asyncio
import os
import sys
from types import SimpleNamespace

import pytest
from starlette.requests import Request

from zmqagents import ConfigError, User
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
    assert await server.users(ANN, ANN[:20]) == ["ann", None]
    server.path.write_text(f"ann {NEW}")
    assert await server.users(ANN, NEW) == [None, "ann"]


@pytest.mark.parametrize(("before", "after"), [(f"ann {ANN}\n", ""), (BOTH, "# nobody\n"), (BOTH, "\n")])
async def test_last_token_can_be_deleted(server, before, after):
    server.start(before)
    server.path.write_text(after)
    assert await server.users(ANN) == [None]
    server.path.write_text(before)
    assert await server.users(ANN) == ["ann"]


@pytest.mark.parametrize("text", [None, "", "ann\n", f"bob {BOB}\nann {ANN[:20]}"])
async def test_unusable_file_keeps_the_tokens_with_one_warning_until_it_is_fixed(server, caplog, text):
    server.path.unlink()
    if text is not None:
        server.path.write_text(text)
    assert await server.users(ANN, BOB, ANN) == ["ann", "bob", "ann"]
    [warning] = caplog.messages
    assert "earlier tokens stay valid" in warning
    assert ANN[:8] not in warning
    server.path.write_text(f"bob {BOB}\n")
    assert await server.users(ANN, BOB) == [None, "bob"]


async def test_no_part_of_a_line_admits_anyone_or_locks_anyone_out(server):
    line = f"carol.longname@example.com {NEW} groups=managers-in-training"
    for length in range(1, len(line) + 1):
        server.path.write_text(f"ann {ANN}\n{line[:length]}")
        assert await server.users(line[:length].rsplit(maxsplit=1)[-1], NEW, ANN, BOB) == [None, None, "ann", "bob"]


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


@pytest.mark.parametrize("line", ["{} ann.lee@example.com", "{} billing-service-01 groups=a", "{},ann.lee@example.com"])
def test_swapped_columns_get_a_warning_that_quotes_neither(server, caplog, line):
    server.start(f"\n{line.format(ANN)}\n")
    assert "line 2: the columns look swapped" in caplog.text
    assert not any(word in caplog.text for word in (ANN, "ann.lee", "billing"))


def test_swapped_line_that_is_invalid_gets_the_warning_too(server, caplog):
    with pytest.raises(ConfigError):
        server.start(f"{ANN} ann\n")
    assert "look swapped" in caplog.text


@pytest.mark.parametrize("user", ["ann.lee@example.com", "billing-service-01", "6f1c2a9e-77b1-4c0d-9a3e-5d2f8b1c4e70"])
def test_long_user_is_no_swap(server, caplog, user):
    server.start(f"{user} {ANN}\n")
    assert not caplog.records
