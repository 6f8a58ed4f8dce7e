"""The commands of a reentrant lock in a hash, which has the design of Redisson's ``RLock``."""

from __future__ import annotations

ENTER = """
local name, ttl, owner = KEYS[1], ARGV[1], ARGV[2]
if redis.call('exists', name) == 1 and redis.call('hexists', name, owner) == 0 then return redis.call('pttl', name) end
redis.call('hincrby', name, owner, 1)
redis.call('pexpire', name, ttl)
"""
LEAVE = """
local name, channel, record, ttl, owner = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]
local earlier = redis.call('get', record)
if earlier then return earlier + 0 end
if redis.call('hexists', name, owner) == 0 then return nil end
local is_last = redis.call('hincrby', name, owner, -1) <= 0 and 1 or 0
if is_last == 1 then
  redis.call('del', name)
  redis.call('publish', channel, 0)
else
  redis.call('pexpire', name, ttl)
end
redis.call('set', record, is_last, 'px', 20000)
return is_last
"""
RENEW = """
local kept = {}
for index, name in ipairs(KEYS) do
  kept[index] = redis.call('hexists', name, ARGV[index + 1])
  if kept[index] == 1 then redis.call('pexpire', name, ARGV[1]) end
end
return kept
"""


def _tagged(name: str) -> str:
    return name if "{" in name else f"{{{name}}}"


def channel_of(name: str) -> str:
    return f"redisson_lock__channel:{_tagged(name)}"


def record_of(name: str, request: object) -> str:
    return f"redisson_unlock_latch:{_tagged(name)}:{request}"


def enter(name: str, owner: str, ttl_ms: int) -> tuple[object, ...]:
    """Return a command that answers nil if it has entered the lock, and otherwise the lock's remaining TTL."""
    return "EVAL", ENTER, 1, name, ttl_ms, owner


def leave(name: str, owner: str, ttl_ms: int, request: object) -> tuple[object, ...]:
    """Return a command that answers 1 if it has freed the lock, 0 if entries remain, and nil to another owner."""
    return "EVAL", LEAVE, 3, name, channel_of(name), record_of(name, request), ttl_ms, owner


def renew(owners: dict[str, str], ttl_ms: int) -> tuple[object, ...]:
    """Return a command that answers, for each name, 1 if its owner still holds it and otherwise 0."""
    return "EVAL", RENEW, len(owners), *owners, ttl_ms, *owners.values()
