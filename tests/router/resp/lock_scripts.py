"""Lock scripts in the styles that libraries use, written for these tests.

Each gets the key, the owner ``me`` and a TTL. A row has the script and its outcomes on a free key, on a key of the
owner and on a key of another owner. An outcome is the reply, and the key's value and TTL afterwards.
"""

from __future__ import annotations

from holdfast_router.resp.replies import OK, Status

OLD_MS, NEW_MS = 50_000, 30_000
FREE, MINE, THEIRS, RENEWED = (b"", None), (b"me", OLD_MS), (b"other", OLD_MS), (b"me", NEW_MS)

SCRIPTS = {
    "compare and delete": (
        'if redis.call("get",KEYS[1]) == ARGV[1] then\n\treturn redis.call("del",KEYS[1])\nelse\n\treturn 0\nend',
        (0, FREE), (1, FREE), (0, THEIRS),
    ),
    "one expression": (
        "return redis.call('GET',KEYS[1])==ARGV[1]and redis.call('DEL',KEYS[1])or 0", (0, FREE), (1, FREE), (0, THEIRS),
    ),
    "semicolons and parentheses": (
        """if (redis.call('exists', KEYS[1]) == 0) then redis.call('psetex', KEYS[1], ARGV[2], ARGV[1]); return nil;
        end; return redis.call('pttl', KEYS[1]);""",
        (None, RENEWED), (OLD_MS, MINE), (OLD_MS, THEIRS),
    ),
    "three results": (
        """local holder = redis.call("GET", KEYS[1])
        if holder == ARGV[1] then return redis.call("UNLINK", KEYS[1])
        elseif holder == false then return -1
        else return 0 end""",
        (-1, FREE), (1, FREE), (0, THEIRS),
    ),
    "add to the remaining time": (
        """local owner = redis.call('get', KEYS[1])
        if not owner or owner ~= ARGV[1] then return 0 end
        local left = redis.call('pttl', KEYS[1])
        if left < 0 then return 0 end
        redis.call('pexpire', KEYS[1], ARGV[2] + left)
        return 1""",
        (0, FREE), (1, (b"me", OLD_MS + NEW_MS)), (0, THEIRS),
    ),
    "loops over the keys": (
        """-- Check every key before writing any.
        for _, key in ipairs(KEYS) do
          if redis.call("exists", key) == 1 then return 0 end
        end
        for i = 1, #KEYS do redis.call("set", KEYS[i], ARGV[1], "PX", ARGV[2]) end
        return table.getn(KEYS)""",
        (1, RENEWED), (0, MINE), (0, THEIRS),
    ),
    "acquire or refresh": (
        """local key, id, ttl = KEYS[1], ARGV[1], tonumber(ARGV[2])\r
        if redis.call("set", key, id, "NX", "PX", ttl) then return redis.status_reply("OK") end\r
        if redis.pcall("get", key) ~= id then return false end\r
        return redis.call("set", key, id, "XX", "PX", ttl)""",
        (OK, RENEWED), (OK, RENEWED), (None, THEIRS),
    ),
    "setnx and expire in seconds": (
        """--[[ Servers before 2.6.12 have
             no options for SET. ]]
        local taken = redis.call('SETNX', KEYS[1], ARGV[1])
        if taken == 1 then redis.call('EXPIRE', KEYS[1], math.max(1, math.ceil(ARGV[2] / 1000))) end
        return taken == 1""",
        (1, RENEWED), (None, MINE), (None, THEIRS),
    ),
    "arguments from a table": (
        """local command = {'set', KEYS[1], ARGV[1], 'nx'}
        if ARGV[2] ~= nil and ARGV[2] ~= '' then
          table.insert(command, 'px')
          command[#command + 1] = ARGV[2]
        end
        local reply = redis.call(unpack(command))
        return type(reply) == 'table' and reply['ok'] or 'busy'""",
        (b"OK", RENEWED), (b"busy", MINE), (b"busy", THEIRS),
    ),
    "local functions, and the start of the value": (
        """local name, owner = KEYS[1], ARGV[1]
        local function is_mine(length)
          return redis.call('getrange', name, 0, length - 1) == string.sub(owner, 1, length)
        end
        local function keep() return redis.call('pexpire', name, ARGV[2]) end
        if redis.call('msetnx', name, owner) == 1 then return keep() end
        if not is_mine(#owner) then return 0 end
        redis.call('mset', name, owner)
        return keep() + 1""",
        (1, RENEWED), (2, RENEWED), (0, THEIRS),
    ),
    "a report": (
        """local call = redis.call
        local holder = call('get', KEYS[1])
        if holder and holder ~= ARGV[1] then return {0, holder, 'for ' .. call('ttl', KEYS[1]) .. ' s'} end
        call('set', KEYS[1], ARGV[1], 'px', ARGV[2])
        return {1, holder}""",
        ([1, None], RENEWED), ([1, b"me"], RENEWED), ([0, b"other", b"for 50 s"], THEIRS),
    ),
    "an unsupported function in a branch that is not taken": (
        """if #ARGV ~= 2 then error(string.format("got %d arguments", #ARGV)) end
        if redis.call("get", KEYS[1]) ~= ARGV[1] then return {ok = "LOST"} end
        return redis.call("persist", KEYS[1])""",
        (Status(b"LOST"), FREE), (1, (b"me", None)), (Status(b"LOST"), THEIRS),
    ),
    "readers in a sorted set": (
        """redis.replicate_commands()
        if redis.call("TYPE", KEYS[1]).ok == "string" then return false end
        local now = redis.call("TIME")
        now = now[1] * 1000 + math.floor(now[2] / 1000)
        redis.call("ZREMRANGEBYSCORE", KEYS[1], "-inf", now)
        redis.call("ZADD", KEYS[1], now + ARGV[2], ARGV[1])
        local last = redis.call("ZREVRANGE", KEYS[1], 0, 0, "WITHSCORES")[2]
        redis.call("PEXPIREAT", KEYS[1], last)
        return {redis.call("PTTL", KEYS[1]), redis.call("ZREM", KEYS[1], ARGV[1])}""",
        ([NEW_MS, 1], FREE), (None, MINE), (None, THEIRS),
    ),
}  # fmt: skip
