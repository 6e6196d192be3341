"""The tables and functions of the PostgreSQL store.

Strings are stored as UTF-8 bytes: PostgreSQL's text types can't hold every key, and sort by language. Writes are
functions, whose plans the server caches without prepared statements, which a pooler may not support. They barely wait
for a lock: GroupCommit retries the locked row alone. A released function never changes; its successor gets a new name.

After an upgrade, a role that may not create functions commits more slowly until the schema's owner has started the new
release once. The tables work with publications ``FOR ALL TABLES``.
"""

# ruff: noqa: S608 - only constants are interpolated

from zmqagents.state.server import FORGOTTEN
from zmqagents.state.store import OUTCOMES_KEPT_S

HEAD_BYTES = 1_000  # of a record's key are indexed, with a digest of the rest: an index entry is limited to 2,704
QUEUED_HEAD = f"substr(key, 1, {HEAD_BYTES})"  # not the column, or a lookup by key might scan the index of the queues
WRITES_LOST = "ZA001"
SESSION_BUSY = "ZA002"
_REFUSED = "ZA003"
NOW_US = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
TABLES = ("zmqagents_agents", "zmqagents_outcomes", "zmqagents_records", "zmqagents_sessions")
SCHEMA = "zmqagents"
LOCK = 0x7A6D71  # "zmq": held while the schema or its grants are changed
API_ROLES = "'anon', 'authenticated'"  # of Supabase's public REST API

# Default privileges can grant them each new object. Only its owner can revoke that, and two at once would conflict.
REVOKE_API_ROLES = f"""
DO $$
DECLARE command text;
BEGIN
    PERFORM pg_advisory_xact_lock({LOCK});
    FOR command IN
        SELECT DISTINCT format('REVOKE ALL ON %s FROM %I CASCADE', name, rolname)
        FROM (
            SELECT 'TABLE ' || oid::regclass, relowner, relacl FROM pg_class
            WHERE relname = ANY (ARRAY{["zmqagents_data", *TABLES]}) AND pg_table_is_visible(oid)
            UNION ALL SELECT 'FUNCTION ' || oid::regprocedure, proowner, proacl FROM pg_proc
            WHERE starts_with(proname, 'zmqagents_') AND pg_function_is_visible(oid)
            UNION ALL SELECT 'SCHEMA ' || nspname, nspowner, nspacl FROM pg_namespace
            WHERE nspname = '{SCHEMA}' AND nspname = current_schema
        ) AS object (name, owner, acl), aclexplode(acl) JOIN pg_roles ON pg_roles.oid = grantee
        WHERE rolname IN ({API_ROLES}) AND pg_has_role(owner, 'USAGE')
    LOOP
        EXECUTE command;
    END LOOP;
END $$"""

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
    """Return SQL for the columns ``head, digest`` of the record whose key is this expression."""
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
"""Idempotent SQL for the tables and functions that a store of release 0.1.0 lacks. Its layout number stays."""

# With a plain equality, a plan from the time when the table was small could scan it and look up the given keys.
_IS_RECORD = f"""head = ANY (ARRAY[substr(name, 1, {HEAD_BYTES})])
            AND digest = CASE WHEN length(name) > {HEAD_BYTES} THEN sha256(name) ELSE '' END"""
_ROWS = "unnest(keys, versions, states) AS given (name, known, state)"
_IS_ROW = "key = ANY (ARRAY[name]) AND version = known"
_RECORDS = """unnest(names, expected, new_versions, queues, dues, headers, bodies) WITH ORDINALITY
            AS given (name, known, new_version, new_queue, due, new_header, new_body, place)"""
_COUNT = "GET DIAGNOSTICS counted = ROW_COUNT; matched := matched + counted;"

# It writes without checking first, and counts the rows that met their conditions. ``required`` is that count if all
# do: every change and write, except the deletions of records that need not exist. If one doesn't, the batch is rolled
# back, and zmqagents_transact decides on each transaction. That also serves a session's first and repeated requests.
COMMIT_FUNCTION = f"""
CREATE OR REPLACE FUNCTION zmqagents_commit(
    {_TICKET}, total bigint,
    row_of bigint[], keys bytea[], versions bigint[], states bytea[],
    outcome_of bigint[], message_ids bytea[], outcomes bytea[],
    record_of bigint[], names bytea[], expected bigint[], new_versions bigint[],
    queues bytea[], dues bigint[], headers bytea[], bodies bytea[], required bigint
) RETURNS text {_FUNCTION} SET enable_bitmapscan = off AS $$
DECLARE
    flags text := repeat('1', total::integer);
    matched bigint := 0;
    counted bigint;
    updated bigint[];
BEGIN
    IF NOT pg_try_advisory_xact_lock(session) THEN RAISE SQLSTATE '{_REFUSED}'; END IF;
    UPDATE zmqagents_sessions SET number = request, result = flags, used = now()
    WHERE id = session AND number >= confirmed AND number < request;
    IF NOT FOUND THEN RAISE SQLSTATE '{_REFUSED}'; END IF;

    IF 0 < ANY (expected) OR array_position(expected, NULL) IS NOT NULL THEN
        WITH written AS (
            UPDATE zmqagents_records SET version = new_version, queue = new_queue, due_ms = due, header = new_header,
                body = coalesce(new_body, body)
            FROM {_RECORDS}
            WHERE new_version IS NOT NULL AND known IS DISTINCT FROM 0 AND {_IS_RECORD}
                AND coalesce(known = version, true)
            RETURNING place
        ) SELECT array_agg(place), count(*) INTO updated, matched FROM written;
    END IF;
    IF matched < cardinality(array_remove(new_versions, NULL)) THEN
        INSERT INTO zmqagents_records
        SELECT {record_id("name")}, name, new_version, new_queue, due, new_header, coalesce(new_body, '')
        FROM {_RECORDS}
        WHERE new_version IS NOT NULL AND (known = 0 OR known IS NULL AND array_position(updated, place) IS NULL);
        {_COUNT}
    END IF;
    IF array_position(new_versions, NULL) IS NOT NULL THEN
        WITH deleted AS (
            DELETE FROM zmqagents_records
            USING unnest(names, expected, new_versions) AS given (name, known, new_version)
            WHERE new_version IS NULL AND {_IS_RECORD}
            RETURNING CASE WHEN known IS NULL THEN 0 WHEN known = version THEN 1 ELSE -1 END AS score
        ) SELECT matched + coalesce(sum(score), 0) INTO matched FROM deleted;
    END IF;

    IF '' < ANY (states) THEN
        UPDATE zmqagents_agents SET value = state FROM {_ROWS} WHERE state <> '' AND {_IS_ROW};
        {_COUNT}
    END IF;
    IF '' = ANY (states) THEN
        DELETE FROM zmqagents_agents USING {_ROWS} WHERE state = '' AND {_IS_ROW};
        {_COUNT}
    END IF;
    IF array_position(states, NULL) IS NOT NULL THEN
        PERFORM FROM zmqagents_agents, {_ROWS} WHERE state IS NULL AND {_IS_ROW} FOR UPDATE OF zmqagents_agents;
        {_COUNT}
    END IF;
    IF matched <> required THEN RAISE SQLSTATE '{_REFUSED}'; END IF;

    IF cardinality(outcomes) > 0 THEN
        INSERT INTO zmqagents_outcomes SELECT keys[owner], id, outcome, {_EXPIRES}
        FROM unnest(outcome_of, message_ids, outcomes) AS given (owner, id, outcome)
        ON CONFLICT (key, message_id) DO UPDATE SET value = excluded.value, kept_until = excluded.kept_until;
    END IF;
    RETURN flags;
EXCEPTION WHEN SQLSTATE '{_REFUSED}' OR unique_violation THEN
    RETURN zmqagents_transact(
        session, request, confirmed, total, row_of, keys, versions, states, outcome_of, message_ids, outcomes,
        record_of, names, expected, new_versions, queues, dues, headers, bodies
    );
END $$"""
"""The function that commits a batch with one statement for each kind of write. Stores before 0.4.0 lack it."""
