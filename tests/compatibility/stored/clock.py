"""Sets the clocks back to the day of a capture, since stored times are absolute.

The package follows its store's clock, so each engine has to show the earlier time too. PostgreSQL's is set in
``dumps.py``. ``time.time`` and ``datetime.now`` stay as they are.

As a program, this runs the command line: ``clock BEHIND_S ARGUMENT...``.
"""

import sqlite3
import sys
import time
from contextlib import ExitStack, contextmanager
from unittest import mock

# Shadows the global ``redis`` for the rest of a script. The server expires keys by its real clock.
REDIS_PRELUDE = """
local server = redis
local redis = setmetatable({}, {__index = server})
function redis.call(command, ...)
    if command == 'EXPIREAT' then return server.call(command, (...), select(2, ...) + BEHIND_S) end
    local response = server.call(command, ...)
    if command == 'TIME' then response[1] = tostring(response[1] - BEHIND_S) end
    return response
end
"""


@contextmanager
def set_back(behind_s, *, with_redis=True):
    """Set back the clock of the package, and of the SQLite and Redis stores that this process opens."""
    with ExitStack() as stack:
        if behind_s:
            stack.enter_context(_package_clock(behind_s))
            stack.enter_context(_sqlite_clock(behind_s))
        if behind_s and with_redis:
            stack.enter_context(_redis_clock(behind_s))
        yield


def _package_clock(behind_s):
    from zmqagents._platform import environment

    class Earlier(environment.Environment):
        def wall_us(self):
            return super().wall_us() - behind_s * 1_000_000

    return mock.patch.object(environment, "current", Earlier())


def _sqlite_clock(behind_s):
    real_connect = sqlite3.connect

    def julianday(moment):
        assert moment == "now"
        return (time.time() - behind_s) / 86_400 + 2_440_587.5

    def connect(*arguments, **options):
        db = real_connect(*arguments, **options)
        db.create_function("julianday", 1, julianday)
        return db

    return mock.patch.object(sqlite3, "connect", connect)


def _redis_clock(behind_s):
    from zmqagents.state.redis import RedisStore

    prelude, real_evaluate = REDIS_PRELUDE.replace("BEHIND_S", f"({behind_s})"), RedisStore._evaluate

    def evaluate(store, script, *arguments):
        return real_evaluate(store, prelude + script, *arguments)

    return mock.patch.object(RedisStore, "_evaluate", evaluate)


if __name__ == "__main__":
    from zmqagents.cli.main import launch

    # Importing Redis's client takes longer than most commands.
    with set_back(int(sys.argv.pop(1)), with_redis=sys.argv[-1].startswith("unix:")):
        launch()
