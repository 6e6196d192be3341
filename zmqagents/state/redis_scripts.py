"""The Lua scripts of the Redis store.

Every key that a script touches is declared: first SHARED_KEYS, then those of its rows. The argument and the result are
one MessagePack value each, which is much cheaper for a Python client than many small ones. Versions travel as text,
since Lua prints large numbers rounded.

Redis has no rollback, and a command fails if its key holds another type. So before its first write, a script reads each
other key that it will write. TYPE is not among the permissions that the guide lists.
"""

from zmqagents.state.server import FORGOTTEN, SESSION_RETENTION_S

TAG = "{zmqagents}"
_SHARED = ("agents", "sessions", "sessions:used", "records", "records:heads", "records:bodies", "records:queues")
SHARED_KEYS = (TAG, *(f"{TAG}:{name}" for name in _SHARED))
GONE = "its data has gone"

LAYOUT = "return {redis.call('HMGET', KEYS[1], 'layout', 'identity', 'restored'), redis.call('TIME')}"

MIGRATE = """
if (redis.call('HGET', KEYS[1], 'layout') or '0') == ARGV[1] then
    %s
    redis.call('HSET', KEYS[1], 'layout', ARGV[1] + 1)
end
"""

# A read-only replica lacks data while it lags or synchronizes, and has lost nothing. So a script reports a loss only
# after a write that changes nothing, which such a server refuses. ROLE and INFO would need further permissions.
REQUIRE_PRIMARY = "redis.call('HDEL', KEYS[1], '')"

_BEGIN = f"""
local data, agents, sessions, used, records, heads, bodies, queues = unpack(KEYS, 1, {len(SHARED_KEYS)})
local identity, items, ticket, expires = unpack(cmsgpack.unpack(ARGV[1]))
if identity ~= redis.call('HGET', data, 'identity') then
    {REQUIRE_PRIMARY}
    return redis.error_reply('ERR {GONE}')
end
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local taken, found = {len(SHARED_KEYS)}, {{}}
local function next_key() taken = taken + 1 return KEYS[taken] end
local function require_hash(key) redis.call('HGET', key, '') end
local function require_sorted_set(key) redis.call('ZSCORE', key, '') end
local function reply(result, lost_after)
    if lost_after then {REQUIRE_PRIMARY} end
    return cmsgpack.pack({{string.format('%.0f', now), lost_after or false, result}})
end
"""

# The table in server.py. A session is "NUMBER RESULT". The head of a record is "VERSION QUEUE\0DUE HEADER", and its
# entry in the queues is "QUEUE\0DUEKEY", with 16 digits for the due time.
_WRITE = (
    _BEGIN
    + """
local session, number, confirmed = unpack(ticket)
local latest, result = string.match(redis.call('HGET', sessions, session) or '0 ', '(%d+) (.*)')
latest = tonumber(latest)
if latest < confirmed then return reply({}, latest) end
if number > 0 and latest > number then return redis.error_reply('ERR the request was abandoned') end
local is_retry = number > 0 and latest == number
local function advance(result)
    if number == 0 then return end
    redis.call('ZADD', used, time[1], session)  -- first, since nothing has read this key
    redis.call('HSET', sessions, session, string.format('%.0f ', number) .. result)
end
local function ignore_maxmemory()  -- a server whose memory is full lets a script finish once it has begun to write
    if number > 0 then redis.call('HDEL', sessions, '') end
end
local function in_slices(command, key, arguments)  -- Lua unpacks at most 8,000 values
    for i = 1, #arguments, 4000 do redis.call(command, key, unpack(arguments, i, math.min(i + 3999, #arguments))) end
end
local function heads_of(keys)
    local stored = {}
    for i = 1, #keys, 4000 do
        local slice = redis.call('HMGET', heads, unpack(keys, i, math.min(i + 3999, #keys)))
        for j = 1, #slice do stored[i + j - 1] = slice[j] end
    end
    return stored
end
local function place_in(head) return head and string.match(head, '^%d+ (%Z*%z%d+) ') end
local function delete_records(keys)
    in_slices('ZREM', records, keys)
    in_slices('HDEL', heads, keys)
    in_slices('HDEL', bodies, keys)
end
"""
)

# Runs each command once, so that a missing permission fails the start and never half of a transaction.
PROBE = f"""{_BEGIN}
local probe = next_key()
redis.call('UNLINK', probe)
for _, command in ipairs({{
    {{'HSET', 'a', ''}}, {{'EXPIREAT', expires}}, {{'HDEL', 'a'}}, {{'ZADD', 0, 'a'}}, {{'ZSCORE', 'a'}},
    {{'ZRANGEBYLEX', '-', '+'}}, {{'ZLEXCOUNT', '-', '+'}}, {{'ZREM', 'a'}}
}}) do
    local response = redis.pcall(command[1], probe, unpack(command, 2))
    if type(response) == 'table' and response.err then return redis.error_reply(response.err .. ': ' .. command[1]) end
end
for _, session in ipairs(redis.call('ZRANGEBYSCORE', used, 0, time[1] - {SESSION_RETENTION_S}, 'LIMIT', 0, 1000)) do
    redis.call('HDEL', sessions, session)
    redis.call('ZREM', used, session)
end
return reply(found)
"""

# The versions are those of ``next_version``. An agent that expires is claimed first, also on a full server.
CLAIM = f"""{_WRITE}
local rows, all_exist = {{}}, true
for i in ipairs(items) do
    rows[i] = next_key()
    found[i] = redis.call('HMGET', rows[i], 'version', 'value')
    all_exist = all_exist and found[i][1]
end
require_sorted_set(agents)
if all_exist then ignore_maxmemory() end
advance('')
for i, key in ipairs(items) do
    found[i][1] = string.format('%.0f', math.max((tonumber(found[i][1]) or 0) + 1, now))
    redis.call('HSET', rows[i], 'version', found[i][1])
    redis.call('ZADD', agents, 0, key)
end
return reply(found)
"""

# Changes and writes are flat lists, which Lua unpacks faster; their owner is the number of their transaction. The
# records take one command for each kind of write.
# A row that is missing but still listed was evicted, not forgotten.
TRANSACT = f"""{_WRITE}
local total, changes, names, writes, needs_space = unpack(items)
if is_retry or not needs_space then ignore_maxmemory() end
if is_retry then
    advance(result)  -- WAIT covers only what this connection has written
    return reply(result)
end
local call, vanished, rows, hashes, old_heads = redis.call, {{}}, {{}}, {{}}, heads_of(names)
for i = 1, total do found[i] = '1' end
for i = 1, #changes, 6 do
    local owner, key, version, value, outcomes, is_live = unpack(changes, i, i + 5)
    rows[i] = next_key()
    local stored = call('HGET', rows[i], 'version')
    if stored ~= version then
        found[owner] = '0'
        if is_live and (tonumber(stored) or 0) < tonumber(version) and call('ZSCORE', agents, key) then
            vanished[#vanished + 1] = key
        end
    end
    if value == '' then require_sorted_set(agents) end
    if outcomes then
        hashes[i] = next_key()
        require_hash(hashes[i])
    end
end
for i = 1, #names do
    local owner, expected = unpack(writes, 6 * i - 5, 6 * i - 4)
    if expected and expected ~= string.match(old_heads[i] or '0', '^%d+') then found[owner] = '0' end
end
if #vanished > 0 then return reply(vanished, latest) end

local dequeued, deleted, created, queued, new_heads, new_bodies = {{}}, {{}}, {{}}, {{}}, {{}}, {{}}
local function append(list, first, second)
    local length = #list
    list[length + 1], list[length + 2] = first, second
end
for i, key in ipairs(names) do
    local owner, _, version, place, header, body = unpack(writes, 6 * i - 5, 6 * i)
    if found[owner] == '1' then
        local old_place = place_in(old_heads[i])
        if old_place and old_place ~= place then append(dequeued, old_place .. key) end
        if version then
            if not old_heads[i] then append(created, '0', key) end
            append(queued, '0', place .. key)
            append(new_heads, key, version .. ' ' .. place .. ' ' .. header)
            if body then append(new_bodies, key, body) end
        else
            append(deleted, key)
        end
    end
end
if #created + #deleted > 0 then require_sorted_set(records) end
if #queued + #dequeued > 0 then require_sorted_set(queues) end
if #new_bodies + #deleted > 0 then require_hash(bodies) end

result = table.concat(found)
advance(result)
for i = 1, #changes, 6 do
    local owner, key, _, value, outcomes = unpack(changes, i, i + 4)
    if found[owner] == '1' then
        if value == '' then
            call('ZREM', agents, key)
            call('UNLINK', rows[i])
        elseif value then
            call('HSET', rows[i], 'value', value)
        end
        if outcomes then
            for id, outcome in pairs(outcomes) do call('HSET', hashes[i], id, outcome) end
            call('EXPIREAT', hashes[i], expires)
        end
    end
end
in_slices('ZREM', queues, dequeued)
delete_records(deleted)
in_slices('ZADD', records, created)
in_slices('ZADD', queues, queued)
in_slices('HSET', heads, new_heads)
in_slices('HSET', bodies, new_bodies)
return reply(result)
"""

REINSTATE = f"""{_WRITE}
require_sorted_set(agents)
ignore_maxmemory()
advance('')
for i, item in ipairs(items) do
    local key, version, is_claim_lost = unpack(item)
    local row = next_key()
    local stored = redis.pcall('HGET', row, 'version')
    local newest = type(stored) == 'table' and math.huge or tonumber(stored) or 0
    for _ = 1, 3 do newest = math.max(newest, tonumber(redis.pcall('HGET', next_key(), '{FORGOTTEN}')) or 0) end
    found[i] = newest <= tonumber(version) and (is_claim_lost or redis.call('ZSCORE', agents, key) ~= false)
    if found[i] then
        redis.call('HSET', row, 'version', version)
        redis.call('ZADD', agents, 0, key)
    end
end
return reply(found)
"""

FORGET = f"""{_WRITE}
for _, key in ipairs({{agents, used, records, queues}}) do require_sorted_set(key) end
for _, key in ipairs({{heads, bodies}}) do require_hash(key) end
ignore_maxmemory()
for _, item in ipairs(is_retry and {{}} or items) do
    local key, first_chunk, last_chunk = unpack(item)
    local row, outcomes = next_key(), next_key()
    redis.call('UNLINK', row, outcomes, next_key(), next_key())
    redis.call('ZREM', agents, key)
    local chunks = redis.call('ZRANGEBYLEX', records, first_chunk, last_chunk)
    for i, head in ipairs(heads_of(chunks)) do
        if place_in(head) then redis.call('ZREM', queues, place_in(head) .. chunks[i]) end
    end
    delete_records(chunks)
    redis.call('HSET', outcomes, '{FORGOTTEN}', string.format('%.0f', now))
    redis.call('EXPIREAT', outcomes, expires)
end
advance('')
return reply(found)
"""

# The permissions that the guide lists include no command that reads a sorted set from its end.
LAST_USED = f"""{_BEGIN}
local latest = false
repeat
    local page = redis.call('ZRANGEBYSCORE', used, '(' .. (latest or 0), '+inf', 'WITHSCORES', 'LIMIT', 0, 1000)
    latest = page[#page] or latest
until #page == 0
return reply(latest)
"""

DELETE_SESSION = f"""{_BEGIN}
require_sorted_set(used)
redis.call('HDEL', sessions, items)
redis.call('ZREM', used, items)
return reply(found)
"""

DELETE_KEYS = f"{_BEGIN} while taken < #KEYS do redis.call('UNLINK', next_key()) end return reply(found)"

# The reads of reads.py, each as the name of its function and the arguments.
READ = f"""{_WRITE}
local read = {{}}
function read.outcomes(ids)
    local outcomes = {{}}
    for i, id in ipairs(ids) do
        local current, before, after = next_key(), next_key(), next_key()
        outcomes[i] = redis.call('HGET', after, id) or redis.call('HGET', current, id) or redis.call('HGET', before, id)
    end
    return outcomes
end
function read.row_keys(first, last, limit) return redis.call('ZRANGEBYLEX', agents, first, last, 'LIMIT', 0, limit) end
function read.records(keys)
    local page = {{}}
    for i, key in ipairs(keys) do
        local head = redis.call('HGET', heads, key)
        page[i] = head and {{key, head, redis.call('HGET', bodies, key) or ''}}
    end
    return page
end
function read.scan(first, last, limit, place_bytes)  -- an entry without a readable head doesn't shorten the page
    local page, index = {{}}, place_bytes > 0 and queues or records
    repeat
        local entries = redis.call('ZRANGEBYLEX', index, first, last, 'LIMIT', 0, limit)
        local is_last = #entries < limit
        for _, entry in ipairs(entries) do
            local key = string.sub(entry, place_bytes + 1)
            local head = redis.call('HGET', heads, key)
            if head and string.find(head, '^%d+ %Z*%z%d+ ') then
                page[#page + 1] = {{key, head}}
                limit = limit - 1
            end
            first = '(' .. entry
        end
    until limit == 0 or is_last
    return page
end
function read.sizes(ranges)
    local sizes = {{}}
    for i, range in ipairs(ranges) do
        local oldest = redis.call('ZRANGEBYLEX', queues, range[1], range[2], 'LIMIT', 0, 1)[1]
        sizes[i] = {{redis.call('ZLEXCOUNT', queues, range[1], range[2]), oldest or false}}
    end
    return sizes
end
for i, item in ipairs(items) do found[i] = read[item[1]](unpack(item, 2)) end
return reply(found)
"""

# Scans the declared hashes in order, the first from a cursor, until it has about ``limit`` outcomes. ZSCORE fails only
# for a hash that exists, so a user without HSCAN can still export a store that has no outcomes.
LIST_OUTCOMES = f"""{_BEGIN}
local cursor, limit = unpack(items)
local first, count = taken, 0
while taken < #KEYS and count < limit do
    local hash = KEYS[taken + 1]
    if type(redis.pcall('ZSCORE', hash, '')) == 'table' then
        local page = redis.pcall('HSCAN', hash, cursor, 'COUNT', limit)
        if page.err then return redis.error_reply('ERR outcomes are listed with HSCAN, which fails: ' .. page.err) end
        found[#found + 1] = {{taken - first, page[2]}}
        cursor, count = page[1], count + #page[2] / 2
    else
        cursor = '0'
    end
    if cursor == '0' then taken = taken + 1 end
end
return reply({{taken - first, cursor, found}})
"""

ROWS = f"""{_BEGIN}
for i = 1, items do
    local row = redis.pcall('HMGET', next_key(), 'version', 'value')
    found[i] = {{string.match(row[1] or '', '^%d+$') or '0', row.err or row[2]}}
end
return reply(found)
"""
