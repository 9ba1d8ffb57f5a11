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
STEP: Final = (
    _PRELUDE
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
local function forget(place, floor)
  redis.call('ZREMRANGEBYSCORE', p .. 'done:' .. place, '-inf', floor)
  for _, seq in ipairs(redis.call('ZRANGEBYSCORE', p .. 'due:' .. place, '-inf', floor)) do
    redis.call('HDEL', p .. 'state:' .. place, seq)
  end
  redis.call('ZREMRANGEBYSCORE', p .. 'due:' .. place, '-inf', floor)
end
-- The size of a body as it was published: a compressed one has it as a third field.
local function size_of(row) return tonumber(row[2][6]) or #row[2][4] end
local function drop(place)
  redis.call('DEL', p .. 'done:' .. place, p .. 'state:' .. place, p .. 'due:' .. place)
end
-- The number is there at once, the messages go as there is time. True: some are left.
local left = tonumber(ARGV[4])
local function trim(part, up_to)
  local log, key = p .. 'log:' .. part, p .. 'part:' .. part
  for _, name in ipairs({'last', 'trimmed'}) do
    if tonumber(up_to) > tonumber(redis.call('HGET', key, name) or '0') then redis.call('HSET', key, name, up_to) end
  end
  local items, size, start, name = 0, 0, '-', nil
  while items < left and size < 8388608 do
    local rows = redis.call('XRANGE', log, start, up_to, 'COUNT', 16)
    if #rows == 0 then break end
    for _, row in ipairs(rows) do items, size, name = items + 1, size + size_of(row), row[1] end
    start = '(' .. name
  end
  left = left - items
  if name then
    redis.call('HINCRBY', key, 'bytes', string.format('%.0f', 0 - size))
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
    if size == '' then redis.call('XADD', p .. 'log:' .. part, seq .. '-1', 'm', meta, 'b', body)
    else redis.call('XADD', p .. 'log:' .. part, seq .. '-1', 'm', meta, 'b', body, 's', size) end
    redis.call('HSET', p .. 'part:' .. part, 'last', seq)
    redis.call('HINCRBY', p .. 'part:' .. part, 'bytes', size == '' and #body or size)
    i = i + 6
  else
    local a, b, c, d = ARGV[i+2], ARGV[i+3], ARGV[i+4], ARGV[i+5]
    if what == 'define' then redis.call('HSET', p .. 'definitions', a, b)
    elseif what == 'undefine' then redis.call('HDEL', p .. 'definitions', a)
    elseif what == 'cursor' then
      redis.call('HSET', p .. 'cursors:' .. b, a, c)
      redis.call('SADD', p .. 'places:' .. a, b)
    elseif what == 'stateless' then
      redis.call('HDEL', p .. 'state:' .. a, b)
      redis.call('ZREM', p .. 'due:' .. a, b)
    elseif what == 'state' then
      redis.call('HSET', p .. 'state:' .. a, b, c)
      redis.call('ZADD', p .. 'due:' .. a, b, b)
    elseif what == 'done' then
      for _, old in ipairs(redis.call('ZRANGEBYSCORE', p .. 'done:' .. a, b, c)) do
        if tonumber(string.match(old, '%d+$')) <= tonumber(c) then redis.call('ZREM', p .. 'done:' .. a, old) end
      end
      redis.call('ZADD', p .. 'done:' .. a, b, b .. '-' .. c)
    elseif what == 'reset' then drop(a)
    elseif what == 'cut' then
      repeat
        local rows, size = redis.call('XRANGE', p .. 'log:' .. a, b, c, 'COUNT', 16), 0
        for _, row in ipairs(rows) do
          size = size + size_of(row)
          redis.call('XDEL', p .. 'log:' .. a, row[1])
        end
        if size > 0 then redis.call('HINCRBY', p .. 'part:' .. a, 'bytes', string.format('%.0f', 0 - size)) end
      until #rows == 0
    elseif what == 'floor' then forget(a, b)
    elseif what == 'dead' then
      if tonumber(b) > tonumber(redis.call('HGET', p .. 'dead', a) or '0') then
        redis.call('XADD', p .. 'dead:' .. a, b .. '-1', 'r', c, 'm', d, 'b', ARGV[i+6], 'h', ARGV[i+7])
        redis.call('HSET', p .. 'dead', a, b)
      end
    elseif what == 'undead' then redis.call('XDEL', p .. 'dead:' .. a, b .. '-1')
    elseif what == 'trim' then
      if trim(a, b) then table.insert(unfinished, a) end
    elseif what == 'no partition' then
      for _, channel in ipairs(redis.call('HKEYS', p .. 'cursors:' .. a)) do
        drop(channel .. ':' .. a)
        redis.call('SREM', p .. 'places:' .. channel, a)
      end
      redis.call('UNLINK', p .. 'log:' .. a, p .. 'part:' .. a, p .. 'cursors:' .. a)
    elseif what == 'no channel' then
      for _, part in ipairs(redis.call('SMEMBERS', p .. 'places:' .. a)) do
        drop(a .. ':' .. part)
        redis.call('HDEL', p .. 'cursors:' .. part, a)
      end
      redis.call('UNLINK', p .. 'places:' .. a, p .. 'dead:' .. a)
      redis.call('HDEL', p .. 'dead', a)
    end
    i = i + 2 + tonumber(ARGV[i+1])
  end
end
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
return {redis.call('HINCRBY', owner, 'epoch', 1), tonumber(batch or '0')}
"""
)
"""Takes the lease if its epoch and renewal are as the caller saw them. Returns the new epoch and the last batch."""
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
