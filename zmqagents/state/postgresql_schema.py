"""The tables and functions of the PostgreSQL store.

Strings are stored as UTF-8 bytes: PostgreSQL's text types can't hold every key, and sort by language. Writes are
functions, whose plans the server caches without prepared statements, which a pooler may not support. They barely wait
for a lock: GroupCommit retries the locked row alone. A released function never changes; its successor gets a new name.
"""

# ruff: noqa: S608 - only constants are interpolated

from zmqagents.state.server import FORGOTTEN
from zmqagents.state.store import OUTCOMES_KEPT_S

HEAD_BYTES = 1_000  # of a record's key are indexed, with a digest of the rest: an index entry is limited to 2,704
QUEUED_HEAD = f"substr(key, 1, {HEAD_BYTES})"  # not the column, or a lookup by key might scan the index of the queues
WRITES_LOST = "ZA001"
SESSION_BUSY = "ZA002"
NOW_US = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
TABLES = ("zmqagents_agents", "zmqagents_outcomes", "zmqagents_records", "zmqagents_sessions")

LAYOUTS = (
    """
CREATE TABLE zmqagents_data (layout integer NOT NULL, identity text PRIMARY KEY);
INSERT INTO zmqagents_data VALUES (0, substr(md5(random()::text || clock_timestamp()::text), 1, 16));
CREATE TABLE zmqagents_agents (key bytea PRIMARY KEY, version bigint NOT NULL, value bytea);
CREATE TABLE zmqagents_outcomes (
    key bytea, message_id bytea, value bytea NOT NULL, kept_until timestamptz NOT NULL, PRIMARY KEY (key, message_id)
);
CREATE INDEX zmqagents_outcomes_by_time ON zmqagents_outcomes (kept_until)""",
)
"""Migrations: each creates its layout from the previous one. The table zmqagents_data holds the current number."""


def record_id(key: str) -> str:
    """SQL for the columns ``head, digest`` of the record whose key is this expression."""
    return f"substr({key}, 1, {HEAD_BYTES}), CASE WHEN length({key}) > {HEAD_BYTES} THEN sha256({key}) ELSE '' END"


# A plan that was cached while a table was empty must not scan it when it has grown.
_FUNCTION = """LANGUAGE plpgsql SET lock_timeout = '3ms' SET plan_cache_mode = force_generic_plan SET jit = off
SET enable_seqscan = off"""
_TICKET = "session bigint, request bigint, confirmed bigint"
_EXPIRES = f"now() + interval '{OUTCOMES_KEPT_S} s'"

# zmqagents_begin is the table in server.py: it returns the earlier result if the request is a retry.
# In zmqagents_transact, the arrays *_of say which transaction a row or record, and which row an outcome belongs to.
ADDITIONS = f"""
CREATE TABLE IF NOT EXISTS zmqagents_records (
    head bytea, digest bytea, key bytea NOT NULL, version bigint NOT NULL, queue bytea NOT NULL,
    due_ms bigint NOT NULL, header bytea NOT NULL, body bytea NOT NULL, PRIMARY KEY (head, digest)
);
CREATE INDEX IF NOT EXISTS zmqagents_records_by_time ON zmqagents_records (queue, due_ms, {QUEUED_HEAD});
CREATE TABLE IF NOT EXISTS zmqagents_sessions (
    id bigint PRIMARY KEY, number bigint NOT NULL, result text NOT NULL, used timestamptz NOT NULL
);

CREATE OR REPLACE FUNCTION zmqagents_begin({_TICKET}) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE latest zmqagents_sessions;
BEGIN
    IF NOT pg_try_advisory_xact_lock(session) THEN
        RAISE 'an earlier commit is still waiting, for the disk or a standby' USING ERRCODE = '{SESSION_BUSY}';
    END IF;
    SELECT * INTO latest FROM zmqagents_sessions WHERE id = session;
    IF coalesce(latest.number, 0) < confirmed THEN
        RAISE 'committed writes were lost' USING ERRCODE = '{WRITES_LOST}', DETAIL = coalesce(latest.number, 0);
    ELSIF request > 0 AND latest.number > request THEN
        RAISE 'the request was abandoned';
    END IF;
    RETURN CASE WHEN latest.number = request THEN latest.result END;
END $$;

CREATE OR REPLACE FUNCTION zmqagents_end(session bigint, request bigint, flags text) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
    IF request > 0 THEN
        UPDATE zmqagents_sessions SET number = request, result = flags, used = now() WHERE id = session;
        IF NOT FOUND THEN INSERT INTO zmqagents_sessions VALUES (session, request, flags, now()); END IF;
    END IF;
    RETURN flags;
END $$;

CREATE OR REPLACE FUNCTION zmqagents_claim({_TICKET}, keys bytea[])
RETURNS TABLE (row_key bytea, row_version bigint, row_value bytea) {_FUNCTION} AS $$
BEGIN
    PERFORM zmqagents_begin(session, request, confirmed);
    RETURN QUERY INSERT INTO zmqagents_agents AS agent (key, version)
        SELECT key, {NOW_US} FROM unnest(keys) AS key ORDER BY key
        ON CONFLICT (key) DO UPDATE SET version = greatest(agent.version + 1, excluded.version)
        RETURNING key, version, value;
    PERFORM zmqagents_end(session, request, '');
END $$;

CREATE OR REPLACE FUNCTION zmqagents_forget(
    {_TICKET}, keys bytea[], chunks bytea[]
) RETURNS void {_FUNCTION} AS $$
BEGIN
    IF zmqagents_begin(session, request, confirmed) IS NULL THEN
        FOR i IN 1 .. cardinality(keys) LOOP
            DELETE FROM zmqagents_agents WHERE key = keys[i];
            DELETE FROM zmqagents_outcomes WHERE key = keys[i];
            DELETE FROM zmqagents_records WHERE head >= chunks[i] AND head < chunks[i] || decode('ff', 'hex');
            CONTINUE WHEN length(keys[i]) > 2600;
            INSERT INTO zmqagents_outcomes VALUES (keys[i], '{FORGOTTEN}', int8send({NOW_US}), {_EXPIRES});
        END LOOP;
    END IF;
    PERFORM zmqagents_end(session, request, '');
END $$;

CREATE OR REPLACE FUNCTION zmqagents_reinstate(
    {_TICKET}, keys bytea[], versions bigint[], claims_lost bigint[]
) RETURNS SETOF boolean {_FUNCTION} AS $$
BEGIN
    PERFORM zmqagents_begin(session, request, confirmed);
    FOR i IN 1 .. cardinality(keys) LOOP
        UPDATE zmqagents_agents SET version = versions[i] WHERE key = keys[i] AND version <= versions[i];
        IF NOT FOUND AND claims_lost[i] = 1 THEN
            INSERT INTO zmqagents_agents SELECT keys[i], versions[i] WHERE NOT EXISTS (
                SELECT FROM zmqagents_outcomes
                WHERE key = keys[i] AND message_id = '{FORGOTTEN}' AND value > int8send(versions[i])
            ) ON CONFLICT DO NOTHING;
        END IF;
        RETURN NEXT FOUND;
    END LOOP;
    PERFORM zmqagents_end(session, request, '');
END $$;

CREATE OR REPLACE FUNCTION zmqagents_transact(
    {_TICKET}, total bigint,
    row_of bigint[], keys bytea[], versions bigint[], states bytea[],
    outcome_of bigint[] = NULL, message_ids bytea[] = NULL, outcomes bytea[] = NULL,
    record_of bigint[] = NULL, names bytea[] = NULL, expected bigint[] = NULL, new_versions bigint[] = NULL,
    queues bytea[] = NULL, dues bigint[] = NULL, headers bytea[] = NULL, bodies bytea[] = NULL
) RETURNS text {_FUNCTION} AS $$
DECLARE
    earlier text := zmqagents_begin(session, request, confirmed);
    applied integer[] := array_fill(1, ARRAY[total::integer]);
    stored bigint;
    written bigint := 0;
    present boolean[];
    pending boolean[];
BEGIN
    IF earlier IS NOT NULL THEN RETURN zmqagents_end(session, request, earlier); END IF;
    FOR i IN 1 .. coalesce(cardinality(names), 0) LOOP
        SELECT version INTO stored FROM zmqagents_records
        WHERE (head, digest) = ({record_id("names[i]")}) FOR UPDATE;
        present[i] := FOUND;
        IF expected[i] <> coalesce(stored, 0) THEN applied[record_of[i]] := 0; END IF;
    END LOOP;
    -- The usual batch, one row a transaction, in one statement. A join could be planned as a scan of the table.
    IF names IS NULL AND total BETWEEN 2 AND 128 AND row_of = ARRAY(SELECT generate_series(1, total)) THEN
        UPDATE zmqagents_agents SET value = states[array_position(keys, key)] WHERE key = ANY (keys)
            AND version = versions[array_position(keys, key)] AND states[array_position(keys, key)] <> '';
        GET DIAGNOSTICS written = ROW_COUNT;
    END IF;
    FOR i IN 1 .. cardinality(keys) LOOP
        EXIT WHEN written = total;
        CONTINUE WHEN applied[row_of[i]] = 0;
        IF states[i] <> '' AND written > 0 THEN
            PERFORM FROM zmqagents_agents WHERE key = keys[i] AND version = versions[i];
        ELSIF states[i] <> '' AND row_of[i + 1] IS DISTINCT FROM row_of[i] THEN  -- the transaction's last condition
            UPDATE zmqagents_agents SET value = states[i] WHERE key = keys[i] AND version = versions[i];
        ELSIF request = 0 THEN
            PERFORM FROM zmqagents_agents WHERE key = keys[i] AND version = versions[i];
        ELSE
            PERFORM FROM zmqagents_agents WHERE key = keys[i] AND version = versions[i] FOR UPDATE;
            pending[i] := states[i] IS NOT NULL;
        END IF;
        IF NOT FOUND THEN applied[row_of[i]] := 0; END IF;
    END LOOP;
    FOR i IN 1 .. coalesce(array_upper(pending, 1), 0) LOOP
        CONTINUE WHEN pending[i] IS NOT TRUE OR applied[row_of[i]] = 0;
        IF states[i] = '' THEN
            DELETE FROM zmqagents_agents WHERE key = keys[i];
        ELSE
            UPDATE zmqagents_agents SET value = states[i] WHERE key = keys[i];
        END IF;
    END LOOP;
    IF cardinality(outcomes) > 0 THEN
        INSERT INTO zmqagents_outcomes SELECT keys[owner], id, outcome, {_EXPIRES}
        FROM unnest(outcome_of, message_ids, outcomes) AS given (owner, id, outcome) WHERE applied[row_of[owner]] = 1
        ON CONFLICT (key, message_id) DO UPDATE SET value = excluded.value, kept_until = excluded.kept_until;
    END IF;
    FOR i IN 1 .. coalesce(cardinality(names), 0) LOOP
        CONTINUE WHEN applied[record_of[i]] = 0;
        IF present[i] AND new_versions[i] IS NULL THEN
            DELETE FROM zmqagents_records WHERE (head, digest) = ({record_id("names[i]")});
        ELSIF present[i] THEN
            UPDATE zmqagents_records SET version = new_versions[i], queue = queues[i], due_ms = dues[i],
                header = headers[i], body = coalesce(bodies[i], body)
            WHERE (head, digest) = ({record_id("names[i]")});
        ELSIF new_versions[i] IS NOT NULL THEN
            INSERT INTO zmqagents_records VALUES (
                {record_id("names[i]")},
                names[i], new_versions[i], queues[i], dues[i], headers[i], coalesce(bodies[i], '')
            );
        END IF;
    END LOOP;
    RETURN zmqagents_end(session, request, array_to_string(applied, ''));
END $$"""
"""What release 0.1.0 does not have, and ignores. It is idempotent."""
