-- Token buckets that all routers share, one per key. One call handles all tenants for which a router needs an update.
--
-- ARGV has eight values per key:
--   rate      the tokens added per second
--   burst     the capacity of the bucket
--   start     the initial tokens, if the bucket does not exist yet
--   ceiling   an upper bound on the current tokens, or negative for no bound
--   spent     the tokens used beyond those granted earlier, or negative for tokens that are returned
--   exempt    the tokens used by operations that are never rejected; they overdraw the bucket by at most one burst
--   refused   the number of operations that were rejected with a Retry-After
--   want      the tokens requested
-- The result has three values per key: the tokens granted, the tokens left in thousandths, and the milliseconds until
-- all operations rejected so far can be admitted.

local BOOKED_US_MAX = 5000000
local KEEP_MS_MIN = 60000

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local answer = {}

for at, key in ipairs(KEYS) do
  local first = (at - 1) * 8
  local rate = tonumber(ARGV[first + 1])
  local burst = tonumber(ARGV[first + 2])
  local ceiling = tonumber(ARGV[first + 4])
  local state = redis.call('HMGET', key, 'tokens', 'at', 'booked', 'rate')
  local tokens = tonumber(state[1]) or tonumber(ARGV[first + 3])
  local then_us = tonumber(state[2]) or now
  local booked = tonumber(state[3]) or now
  if rate > (tonumber(state[4]) or rate) then
    booked = now -- A raised rate cancels the retries that were booked at the lower one.
  end

  tokens = math.min(tokens + math.max(now - then_us, 0) * rate / 1000000, burst)
  if ceiling >= 0 then
    tokens = math.min(tokens, ceiling)
  end
  tokens = math.max(tokens - tonumber(ARGV[first + 6]), math.min(tokens, -burst))
  tokens = math.min(tokens - tonumber(ARGV[first + 5]), burst)

  local granted = math.max(math.min(tonumber(ARGV[first + 8]), math.floor(tokens + 0.000001)), 0)
  tokens = tokens - granted

  local free = now + math.max(1 - tokens, 0) * 1000000 / rate
  booked = math.min(math.max(booked, free) + tonumber(ARGV[first + 7]) * 1000000 / rate, free + BOOKED_US_MAX)

  redis.call('HSET', key, 'tokens', string.format('%.6f', tokens), 'at', string.format('%.0f', now),
    'booked', string.format('%.0f', booked), 'rate', ARGV[first + 1])
  redis.call('PEXPIRE', key, math.floor(math.max(2000 * (burst - tokens) / rate, KEEP_MS_MIN)))

  answer[#answer + 1] = granted
  answer[#answer + 1] = math.floor(tokens * 1000)
  answer[#answer + 1] = math.floor((booked - now) / 1000)
end

return answer
