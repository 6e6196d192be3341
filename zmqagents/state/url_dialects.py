"""Translates the URL options of other clients, such as asyncpg, Prisma and Celery, for libpq and redis-py.

Only options that those two refuse are translated, so a URL that they accept keeps its meaning. A URL that contradicts
itself about TLS is refused, since either choice might weaken it. No error quotes the URL.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qs

from zmqagents.state.urls import take_option

_SSL_MODES = {"disable", "allow", "prefer", "require", "verify-ca", "verify-full"}

# The store has one connection, and detects a pooler itself. Supabase labels its URLs with supa.
_IRRELEVANT = (
    "pgbouncer", "connection_limit", "pool_timeout", "statement_cache_size", "prepared_statement_cache_size", "supa",
)  # fmt: skip


def for_libpq(url: str) -> str:
    """Return a well-formed PostgreSQL URL in libpq's spelling. Raises ValueError if its meaning is uncertain."""
    options = parse_qs(url.partition("?")[2])
    if options.keys() & {"schema", "currentSchema", "search_path"}:
        # Not translated: behind a pooler that ignores options=, a second, empty store would appear in public.
        raise ValueError(
            "remove the option that names a schema, and give the store a role of its own, with ALTER ROLE ... SET"
            " search_path = NAME. Without a pooler, ?options=-csearch_path%3DNAME works too"
        )
    if set(options.get("ssl", ())) - {"true"}:  # libpq itself reads ssl=true
        mode, *others = {value for name in ("ssl", "sslmode", "requiressl") for value in options.get(name, ())}
        if others or mode not in _SSL_MODES:
            raise ValueError("instead of ssl=, write one sslmode=, such as sslmode=verify-full")
        url = re.sub(rf"(\?(?:.*&)?)ssl={mode}", rf"\1sslmode={mode}", url)
    for name in options.keys() & _IRRELEVANT:
        url, _ = take_option(url, name)
    return url


def for_redis_py(url: str) -> str:
    """Return a well-formed Redis or Valkey URL in redis-py's spelling. Raises ValueError if TLS is in doubt."""
    url = re.sub("^valkey", "redis", url)
    wants_tls = {value.lower() for value in parse_qs(url.partition("?")[2]).get("ssl", ())}
    if wants_tls == {"true"} and url.startswith("redis"):  # not a Unix socket
        url = re.sub("^rediss?", "rediss", url)
    elif wants_tls and (wants_tls != {"false"} or url.startswith("rediss")):
        raise ValueError("instead of ssl=, write rediss:// for TLS, or redis:// without it")
    url, _ = take_option(url, "ssl")
    return re.sub(r"(\?(?:.*&)?ssl_cert_reqs=)CERT_([A-Z]+)", lambda found: found[1] + found[2].lower(), url)
