"""States in Redis, or in a server that does the same. Each call is one script, which Redis runs as a transaction.

All keys have one hash tag, so a cluster keeps them on one node. Outcomes are in a hash for each agent and period of
time, which Redis deletes after the next period.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Any

from redis import asyncio as redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import MovedError, ResponseError

from zmqagents._logging import get_logger
from zmqagents.state.store import OUTCOMES_KEPT_S, Change, Row, Store, check_layout

logger = get_logger()

TAG = "{zmqagents}"

# Each makes its layout from the one before; the hash TAG says which one there is.
LAYOUTS = ("redis.call('HSET', KEYS[1], 'identity', ARGV[2])",)

_UPDATE = """
if (redis.call('HGET', KEYS[1], 'layout') or '0') == ARGV[1] then
    %s
    redis.call('HSET', KEYS[1], 'layout', ARGV[1] + 1)
end
"""

# Begins each script. A server that was started again may have lost everything.
_CHECK = """
if table.remove(ARGV, 1) ~= redis.call('HGET', KEYS[1], 'identity') then
    return redis.error_reply('its data has gone')
end
"""

# The versions are those of ``next_version``.
_CLAIM = """
local time = redis.call('TIME')
local rows = {}
for i, key in ipairs(ARGV) do
    local agent = KEYS[1] .. ':agent:' .. key
    local row = redis.call('HMGET', agent, 'version', 'value')
    row[1] = string.format('%.0f', math.max((row[1] or 0) + 1, time[1] * 1000000 + time[2]))
    redis.call('HSET', agent, 'version', row[1])
    redis.call('ZADD', KEYS[1] .. ':agents', 0, key)
    rows[i] = row
end
return rows
"""

# For each change: key, version, 1 if there is a value, the value, the number of outcomes, message id, outcome, ...
_COMMIT = """
local period = math.floor(redis.call('TIME')[1] / KEPT_S)
local kept, i = {}, 1
while ARGV[i] do
    local agent, outcomes = KEYS[1] .. ':agent:' .. ARGV[i], KEYS[1] .. ':outcomes:' .. period .. ':' .. ARGV[i]
    local is_kept = redis.call('HGET', agent, 'version') == ARGV[i + 1]
    if is_kept and ARGV[i + 2] == '1' and ARGV[i + 3] == '' then
        redis.call('ZREM', KEYS[1] .. ':agents', ARGV[i])
        redis.call('UNLINK', agent)
    elseif is_kept and ARGV[i + 2] == '1' then
        redis.call('HSET', agent, 'value', ARGV[i + 3])
    end
    local last = i + 4 + 2 * ARGV[i + 4]
    if is_kept and last > i + 4 then
        for j = i + 5, last, 2 do redis.call('HSET', outcomes, ARGV[j], ARGV[j + 1]) end
        redis.call('EXPIREAT', outcomes, (period + 2) * KEPT_S)
    end
    kept[#kept + 1] = is_kept and 1 or 0
    i = last + 1
end
return kept
""".replace("KEPT_S", str(OUTCOMES_KEPT_S))

_OUTCOMES = """
local period = math.floor(redis.call('TIME')[1] / KEPT_S)
local found = {}
for i = 1, #ARGV, 2 do
    local key, id = ':' .. ARGV[i], ARGV[i + 1]
    found[#found + 1] = redis.call('HGET', KEYS[1] .. ':outcomes:' .. period .. key, id)
        or redis.call('HGET', KEYS[1] .. ':outcomes:' .. period - 1 .. key, id)
end
return found
""".replace("KEPT_S", str(OUTCOMES_KEPT_S))

_ROWS = """
local rows = redis.call('ZRANGEBYLEX', KEYS[1] .. ':agents', ARGV[1], ARGV[2], 'LIMIT', 0, ARGV[3])
for i, key in ipairs(rows) do
    local row = redis.call('HMGET', KEYS[1] .. ':agent:' .. key, 'version', 'value')
    rows[i] = {key, row[1], row[2]}
end
return rows
"""

_FORGET = """
local period = math.floor(redis.call('TIME')[1] / KEPT_S)
for _, key in ipairs(ARGV) do
    redis.call('ZREM', KEYS[1] .. ':agents', key)
    redis.call('UNLINK', KEYS[1] .. ':agent:' .. key)
    redis.call('UNLINK', KEYS[1] .. ':outcomes:' .. period .. ':' .. key)
    redis.call('UNLINK', KEYS[1] .. ':outcomes:' .. period - 1 .. ':' .. key)
end
""".replace("KEPT_S", str(OUTCOMES_KEPT_S))


class RedisStore(Store):
    """The database that a URL of redis-py names. Raises ValueError for a wrong one. ``name`` is for the log."""

    def __init__(self, url: str, name: str) -> None:
        self._url = url
        self._redis = _client(url)
        self._name = name
        self._identity = ""
        self._warned = False

    async def open(self) -> str:
        """As in ``Store``. Warns once if the server can lose what it has confirmed."""
        self._redis = _client(self._url)
        try:
            await self._prepare()
        except MovedError as moved:  # another node of the cluster has our keys
            await self._redis.aclose()
            self._redis = _client(self._url, host=moved.host, port=moved.port)
            await self._prepare()
        if not self._warned:
            self._warned = True
            await self._warn_of_losses()
        return self._identity

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """As in ``Store``."""
        rows = await self._run(_CLAIM, *keys)
        return [Row(key, int(version), value) for key, (version, value) in zip(keys, rows, strict=True)]

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """As in ``Store``."""
        arguments: list[str | int | bytes] = []
        for key, version, value, outcomes in changes:
            arguments += (key, version, int(value is not None), value or b"", len(outcomes))
            for message_id, outcome in outcomes.items():
                arguments += (message_id, outcome)
        return [kept == 1 for kept in await self._run(_COMMIT, *arguments)]

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        """As in ``Store``."""
        return list(await self._run(_OUTCOMES, *(text for one in asked for text in one)))

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """As in ``Store``."""
        first = f"({after}" if after >= prefix else f"[{prefix}"
        end = b"(" + prefix.encode() + b"\xff" if prefix else b"+"  # UTF-8 has no such byte
        rows = await self._run(_ROWS, first, end, limit)
        return [Row(key.decode(), int(version), value) for key, version, value in rows]

    async def forget(self, keys: Sequence[str]) -> None:
        """As in ``Store``."""
        await self._run(_FORGET, *keys)

    async def close(self) -> None:
        """As in ``Store``."""
        await self._redis.aclose()

    async def _run(self, script: str, *arguments: str | int | bytes) -> Any:
        return await self._evaluate(_CHECK + script, self._identity, *arguments)

    async def _evaluate(self, script: str, *arguments: str | int | bytes) -> Any:
        return await self._redis.register_script(script)(keys=[TAG], args=arguments)

    async def _prepare(self) -> None:
        layout = int(await self._evaluate("return redis.call('HGET', KEYS[1], 'layout')") or 0)
        check_layout(layout, len(LAYOUTS))
        for number in range(layout, len(LAYOUTS)):
            await self._evaluate(_UPDATE % LAYOUTS[number], number, secrets.token_hex(8))
        self._identity = str(await self._evaluate("return redis.call('HGET', KEYS[1], 'identity')"), "ascii")

    async def _warn_of_losses(self) -> None:
        info = await self._redis.info()
        losses = []
        if not info["aof_enabled"]:
            losses.append("what was written since its last snapshot is lost when it ends; set appendonly yes")
        elif await self._setting("appendfsync") != "always":
            losses.append("a power cut loses the last second or two; set appendfsync always if that matters")
        if info["maxmemory_policy"].startswith("allkeys"):
            losses.append("it deletes states when its memory is full; set maxmemory-policy noeviction")
        for loss in losses:
            logger.warning("%s keeps agents' states, but %s", self._name, loss)

    async def _setting(self, name: str) -> str | None:
        try:
            return (await self._redis.config_get(name)).get(name)
        except ResponseError:  # many hosted servers don't say
            return None


def _client(url: str, **place: str | int) -> redis.Redis:
    """Raises ValueError if the URL is wrong."""
    # A commit that is tried again could be refused although it was kept, so nothing is.
    client = redis.Redis.from_url(url, retry=Retry(NoBackoff(), 0))
    pool = client.connection_pool
    pool.connection_kwargs.update(place)
    try:
        pool.connection_class(**pool.connection_kwargs)
    except TypeError as error:
        raise ValueError(f"{error}; the options are those of redis.asyncio.Connection") from None
    return client
