"""Scripts that run in Redis: one writes a batch as one step, the others keep the lease and the format.

Redis does not undo a script: each script makes all checks before it writes anything.
"""

from typing import Final

_PRELUDE: Final = """
local p = KEYS[1]
local owner = p .. 'lease'
local function now_us()
  local time = redis.call('TIME')
  return time[1] .. string.format('%06d', tonumber(time[2]))
end
-- A full Redis refuses a script only at its first write, and never at a deletion: all but new messages pass.
local function pass_when_full() redis.call('HDEL', owner, 'nothing') end
local function renew() redis.call('HSET', owner, 'renewed_us', now_us()) end
"""
_SIZES: Final = """
local function size(name)
  local kind = string.match(name, '^%a+:')
  if kind == 'log:' or kind == 'dead:' then return redis.call('XLEN', p .. name) end
  if kind == 'done:' then return redis.call('ZCARD', p .. name) end
  return redis.call('HLEN', p .. name)
end
-- Returns the recorded size. A loss stays in the field lost:NAME until the owner has reported it.
local function compare(name)
  local recorded = tonumber(redis.call('HGET', owner, 'size:' .. name) or '0')
  local missing = recorded > 0 and recorded - size(name) or 0
  if missing > 0 then redis.call('HINCRBY', owner, 'lost:' .. name, missing) end
  return recorded
end
local function record(name, recorded)
  local now = size(name)
  if now == recorded then return end
  if now == 0 then redis.call('HDEL', owner, 'size:' .. name) else redis.call('HSET', owner, 'size:' .. name, now) end
end
"""
"""The number of entries of each key is in a field of the lease, so that it can be evicted only with the lease."""
STEP: Final = (
    _PRELUDE
    + _SIZES
    + """
local n = #ARGV
if redis.call('HGET', owner, 'epoch') ~= ARGV[1] then return 'taken over' end
-- A batch can come twice, in either order: over a connection that was given up, and over the next one.
if ARGV[3] == 'commit' and tonumber(ARGV[2]) <= tonumber(redis.call('HGET', owner, 'batch') or '0') then
  pass_when_full()
  renew()
  return 'written'
end
local i, last, unfinished = 5, {}, {}
while i <= n do
  if ARGV[i] == 'append' then
    local part, seq = ARGV[i+1], tonumber(ARGV[i+2])
    if not last[part] then last[part] = tonumber(redis.call('HGET', p .. 'part:' .. part, 'last') or '0') end
    if seq <= last[part] then return 'message ' .. ARGV[i+2] .. ' of partition ' .. part .. ' is there already' end
    last[part] = seq
    i = i + 6
  else i = i + 2 + tonumber(ARGV[i+1]) end
end
if ARGV[3] == 'check' then return 'trims' end
if next(last) == nil then pass_when_full() end
redis.call('HSET', owner, 'batch', ARGV[2], 'renewed_us', now_us())
local recorded = {}
local function key(name)
  recorded[name] = recorded[name] or compare(name)
  return p .. name
end
local function forget(place, floor)
  redis.call('ZREMRANGEBYSCORE', key('done:' .. place), '-inf', floor)
  for _, seq in ipairs(redis.call('ZRANGEBYSCORE', p .. 'due:' .. place, '-inf', floor)) do
    redis.call('HDEL', key('state:' .. place), seq)
  end
  redis.call('ZREMRANGEBYSCORE', p .. 'due:' .. place, '-inf', floor)
end
-- The size of a body as it was published: a compressed one has it as a third field.
local function size_of(row) return tonumber(row[2][6]) or #row[2][4] end
local function drop(place)
  redis.call('DEL', key('done:' .. place), key('state:' .. place), p .. 'due:' .. place)
end
-- Records the trim at once, and deletes a bounded number of messages. Returns whether some are left.
local left = tonumber(ARGV[4])
local function trim(part, up_to)
  local log, counters = key('log:' .. part), key('part:' .. part)
  for _, name in ipairs({'last', 'trimmed'}) do
    local before = tonumber(redis.call('HGET', counters, name) or '0')
    if tonumber(up_to) > before then redis.call('HSET', counters, name, up_to) end
  end
  local items, bytes, start, name = 0, 0, '-', nil
  while items < left and bytes < 8388608 do
    local rows = redis.call('XRANGE', log, start, up_to, 'COUNT', 16)
    if #rows == 0 then break end
    for _, row in ipairs(rows) do items, bytes, name = items + 1, bytes + size_of(row), row[1] end
    start = '(' .. name
  end
  left = left - items
  if name then
    redis.call('HINCRBY', counters, 'bytes', string.format('%.0f', 0 - bytes))
    redis.call('XTRIM', log, 'MINID', string.format('%.0f', tonumber(string.match(name, '%d+')) + 1))
  end
  return #redis.call('XRANGE', log, '-', up_to, 'COUNT', 1) > 0
end
i = 5
while i <= n do
  local what = ARGV[i]
  if what == 'append' then
    local part, seq, meta, body = ARGV[i+1], ARGV[i+2], ARGV[i+3], ARGV[i+4]
    local size = ARGV[i+5]
    if size == '' then redis.call('XADD', key('log:' .. part), seq .. '-1', 'm', meta, 'b', body)
    else redis.call('XADD', key('log:' .. part), seq .. '-1', 'm', meta, 'b', body, 's', size) end
    redis.call('HSET', key('part:' .. part), 'last', seq)
    redis.call('HINCRBY', key('part:' .. part), 'bytes', size == '' and #body or size)
    i = i + 6
  else
    local a, b, c, d = ARGV[i+2], ARGV[i+3], ARGV[i+4], ARGV[i+5]
    if what == 'define' then redis.call('HSET', key('definitions'), a, b)
    elseif what == 'undefine' then redis.call('HDEL', key('definitions'), a)
    elseif what == 'cursor' then
      redis.call('HSET', key('cursors:' .. b), a, c)
      redis.call('SADD', p .. 'places:' .. a, b)
    elseif what == 'stateless' then
      redis.call('HDEL', key('state:' .. a), b)
      redis.call('ZREM', p .. 'due:' .. a, b)
    elseif what == 'state' then
      redis.call('HSET', key('state:' .. a), b, c)
      redis.call('ZADD', p .. 'due:' .. a, b, b)
    elseif what == 'done' then
      for _, old in ipairs(redis.call('ZRANGEBYSCORE', key('done:' .. a), b, c)) do
        if tonumber(string.match(old, '%d+$')) <= tonumber(c) then redis.call('ZREM', key('done:' .. a), old) end
      end
      redis.call('ZADD', key('done:' .. a), b, b .. '-' .. c)
    elseif what == 'reset' then drop(a)
    elseif what == 'cut' then
      repeat
        local rows, size = redis.call('XRANGE', key('log:' .. a), b, c, 'COUNT', 16), 0
        for _, row in ipairs(rows) do
          size = size + size_of(row)
          redis.call('XDEL', key('log:' .. a), row[1])
        end
        if size > 0 then redis.call('HINCRBY', key('part:' .. a), 'bytes', string.format('%.0f', 0 - size)) end
      until #rows == 0
    elseif what == 'floor' then forget(a, b)
    elseif what == 'dead' then
      if tonumber(b) > tonumber(redis.call('HGET', key('dead'), a) or '0') then
        redis.call('XADD', key('dead:' .. a), b .. '-1', 'r', c, 'm', d, 'b', ARGV[i+6], 'h', ARGV[i+7])
        redis.call('HSET', key('dead'), a, b)
      end
    elseif what == 'undead' then redis.call('XDEL', key('dead:' .. a), b .. '-1')
    elseif what == 'trim' then
      if trim(a, b) then table.insert(unfinished, a) end
    elseif what == 'no partition' then
      for _, channel in ipairs(redis.call('HKEYS', key('cursors:' .. a))) do
        drop(channel .. ':' .. a)
        redis.call('SREM', p .. 'places:' .. channel, a)
      end
      redis.call('UNLINK', key('log:' .. a), key('part:' .. a), key('cursors:' .. a))
    elseif what == 'no channel' then
      for _, part in ipairs(redis.call('SMEMBERS', p .. 'places:' .. a)) do
        drop(a .. ':' .. part)
        redis.call('HDEL', key('cursors:' .. part), a)
      end
      redis.call('UNLINK', p .. 'places:' .. a, key('dead:' .. a))
      redis.call('HDEL', key('dead'), a)
    end
    i = i + 2 + tonumber(ARGV[i+1])
  end
end
for name, before in pairs(recorded) do record(name, before) end
return 'trims ' .. table.concat(unfinished, ' ')
"""
)
TAKE: Final = (
    _PRELUDE
    + """
local epoch, renewed_us, batch = unpack(redis.call('HMGET', owner, 'epoch', 'renewed_us', 'batch'))
if tonumber(epoch or '0') ~= tonumber(ARGV[1]) or tonumber(renewed_us or '0') ~= tonumber(ARGV[2]) then return {} end
pass_when_full()
redis.call('HSET', owner, 'holder', ARGV[3], 'lease_s', ARGV[4], 'renewed_us', now_us())
-- dep2p 0.3 does not update the sizes. After it has had the store, they are recorded anew as keys are used.
if redis.call('HGET', owner, 'sizes_epoch') ~= epoch then
  for _, field in ipairs(redis.call('HKEYS', owner)) do
    if string.match(field, '^size:') then redis.call('HDEL', owner, field) end
  end
end
epoch = redis.call('HINCRBY', owner, 'epoch', 1)
redis.call('HSET', owner, 'sizes_epoch', epoch)
-- Only the holder raises the format, so that an earlier release can work until then.
local format = tonumber(redis.call('HGET', owner, 'format') or ARGV[5])
if format < tonumber(ARGV[5]) then redis.call('HSET', owner, 'format', ARGV[5], 'oldest_reader', ARGV[6]) end
return {epoch, tonumber(batch or '0'), format}
"""
)
"""Takes the lease if its epoch and renewal are as the caller saw them. Returns the new epoch and the last batch."""
AUDIT: Final = (
    _PRELUDE
    + _SIZES
    + """
if redis.call('HGET', owner, 'epoch') ~= ARGV[1] then return {'0', {}} end
pass_when_full()
local cursor, found, names = '0', {}, {}
for i = 3, #ARGV do names[ARGV[i]] = true end
if ARGV[2] ~= '' then
  local page = redis.call('HSCAN', owner, ARGV[2], 'COUNT', 500)
  cursor = page[1]
  for i = 1, #page[2], 2 do
    local name = string.match(page[2][i], '^size:(.+)') or string.match(page[2][i], '^lost:(.+)')
    if name then names[name] = true end
  end
end
for name in pairs(names) do
  record(name, compare(name))
  local lost = redis.call('HGET', owner, 'lost:' .. name)
  local part = string.match(name, '^log:(.+)')
  if not lost and part and size(name) == 0 then -- a log whose size was never recorded still has its count of bytes
    lost = tonumber(redis.call('HGET', p .. 'part:' .. part, 'bytes') or '0') > 0 and 0
  end
  if lost then table.insert(found, {name, tonumber(lost)}) end
end
return {cursor, found}
"""
)
"""Compares keys with their recorded sizes: a page from the cursor ``ARGV[2]``, or without one the keys that follow.
Returns the next cursor, and each key that has lost entries, with their number."""
REPAIR: Final = (
    _PRELUDE
    + _SIZES
    + """
if redis.call('HGET', owner, 'epoch') ~= ARGV[1] then return end
pass_when_full()
local name = ARGV[2]
local function number(text) return tonumber(string.match(text or '0', '%d+')) end
local function last_id(stream)
  if redis.call('EXISTS', stream) == 0 then return 0 end
  local info = redis.call('XINFO', 'STREAM', stream)
  for i = 1, #info, 2 do
    if info[i] == 'last-generated-id' then return number(info[i + 1]) end
  end
end
local function each_key(pattern, act)
  for _, field in ipairs(redis.call('HKEYS', owner)) do
    local match = string.match(field, '^size:' .. pattern .. '$')
    if match then act(match) end
  end
end
local function set(key, field, value) redis.call('HSET', p .. key, field, string.format('%.0f', value)) end
local part = string.match(name, '^part:(.+)') or string.match(name, '^log:(.+)')
if part then
  -- No number may be given again: a channel that has passed it would skip the new message.
  local counters, log = 'part:' .. part, p .. 'log:' .. part
  local recorded = compare(counters)
  local last = math.max(number(redis.call('HGET', p .. counters, 'last')), last_id(log))
  for _, text in ipairs(redis.call('HGETALL', p .. 'cursors:' .. part)) do
    local floor, delivered = string.match(text, '(%d+) (%d+)')
    last = math.max(last, number(floor), number(delivered))
  end
  each_key('(done:%d+:' .. part .. ')', function(done)
    last = math.max(last, number(string.match(redis.call('ZRANGE', p .. done, -1, -1)[1] or '0', '%d+$')))
  end)
  each_key('(state:%d+:' .. part .. ')', function(state)
    for _, seq in ipairs(redis.call('HKEYS', p .. state)) do last = math.max(last, number(seq)) end
  end)
  local bytes, start = 0, '-'
  repeat
    local rows = redis.call('XRANGE', log, start, '+', 'COUNT', 64)
    for _, row in ipairs(rows) do bytes, start = bytes + (tonumber(row[2][6]) or #row[2][4]), '(' .. row[1] end
  until #rows == 0
  set(counters, 'last', last)
  set(counters, 'bytes', bytes)
  record(counters, recorded)
  redis.call('HDEL', owner, 'lost:' .. counters)
elseif name == 'dead' then
  each_key('dead:(%d+)', function(channel) set('dead', channel, last_id(p .. 'dead:' .. channel)) end)
else
  for i = 3, #ARGV, 2 do redis.call('HSETNX', p .. name, ARGV[i], ARGV[i + 1]) end
end
record(name, -1)
redis.call('HDEL', owner, 'lost:' .. name)
"""
)
"""Rebuilds the counters that went with the key ``ARGV[2]``, writes the fields that follow into it, and forgets its
loss."""
RENEW: Final = (
    _PRELUDE
    + """
if redis.call('HGET', owner, 'epoch') ~= ARGV[1] then return 0 end
pass_when_full()
renew()
return 1
"""
)
RELEASE: Final = (
    _PRELUDE
    + """
if redis.call('HGET', owner, 'epoch') == ARGV[1] then redis.call('HDEL', owner, 'holder') end
"""
)
MARK: Final = (
    _PRELUDE
    + """
if redis.call('HEXISTS', owner, 'format') == 1 then return 'marked' end
local old = p .. 'owner'
local is_old = redis.call('TYPE', old).ok == 'hash'
if is_old and (redis.call('HGET', old, 'client') or '') ~= ARGV[1] then return 'in use' end
pass_when_full()
if is_old then
  local epoch, batch = unpack(redis.call('HMGET', old, 'epoch', 'batch'))
  redis.call('HSET', owner, 'epoch', epoch or '0', 'batch', batch or '0')
  redis.call('RENAME', old, p .. 'owner_before')
end
redis.call('HSET', owner, 'format', ARGV[2], 'oldest_reader', ARGV[3])
redis.call('SET', old, 'these queues need dep2p ' .. ARGV[3] .. ' or later')
return is_old and 'converted' or 'marked'
"""
)
"""Writes the format. dep2p 0.1 and 0.2 check no format, but read the hash ``owner`` before each write: a string in its
place makes them fail."""
