"""Generates Lua scripts to which Holdfast must reply exactly as Redis does.

The scripts avoid what Lua leaves unspecified: the order of ``pairs``, and the length of a table with holes.
"""

from __future__ import annotations

import random
import re

NUMBERS = (
    "1",
    "2",
    "3",
    "7",
    "10",
    "0.5",
    "2.75",
    ".1",
    "5.",
    "1e3",
    "1E-5",
    "0xfF",
    "1e15",
    "123456789012345678",
    "1e308",
)
NUMERALS = ("'1'", "'-4'", "' 12 '", "'0x10'", "'1e2'", "'2.5'", "'0'", "'-0'", "'inf'", "'1\\0x'", "ARGV[2]")
STRINGS = (
    "''", "'a'", '"b"', "'ab'", "'1_0'", "'1e'", "'0x'", "'z Z'", r"'\65\10\t\\\q\255'", r"'a\0b'", "'it\\'s'",
    "'a\\\nb'", "[[x]]", "[==[\n]]\r\n]==]", "'é'", "'-No such\\r\\n'", "ARGV[1]", "KEYS[1]",
)  # fmt: skip
OTHERS = ("nil", "true", "false", "{}", "ARGV[9]", "hash.missing", "missing", "type", "KEYS", "(0 / 0)")
BLANKS = (" ",) * 12 + ("\n", "\r\n", "\t", " -- note\n", " --[[ a\nb ]] ", " --[=[ ]] ]=] ", " --[ x\n")
PIECES = (
    *(
        "local function",
        "end",
        "then",
        "do",
        "else",
        "elseif",
        "if",
        "for",
        "in",
        "local",
        "return",
        "break",
        "until",
        "not",
        "and",
    ),
    *"()[]{},;.=~#-x1",
    "==",
    "..",
    "nil",
    *("'", '"', "[[", "[=", "--[[", "\\", "\n", "1e", "0x", "1..2", "'\\256'", "@", "\x01", "é"),
)
PRELUDE = "local n, s, v = 1, 'a'; local list, hash = {4, 5, 6}, {a = 1, [true] = 2; ['b c'] = 3,}"


class Program:
    """The choices for one seed. Most operands have the right type, so that most scripts run to their end."""

    def __init__(self, seed):
        self.random = random.Random(seed)

    def script(self):
        result = self.pick("{{n, s, list, hash.a, v}}", "{any}", "{{{any}, {any}, {call}}}", "{reply}", "{call}")
        return f"{PRELUDE}\n{self.block(2)}\nreturn {self.fill(result, 3)}".encode()

    def damaged(self):
        """Return a script in which a few tokens were replaced, inserted or removed."""
        tokens = re.findall(r"\w+|\s+|.", self.script().decode(), re.DOTALL)
        for _ in range(self.random.randint(1, 2)):
            at = self.random.randrange(len(tokens))
            tokens[at : at + self.random.randint(0, 1)] = self.pick(
                [], [self.pick(*PIECES)], [f" {self.pick(*PIECES)} "]
            )
        return "".join(tokens).encode()

    def pick(self, *choices):
        return self.random.choice(choices)

    def fill(self, template, depth):
        """Replace each field of a template by the result of the method with its name."""
        return re.sub(r"{{|}}|{(\w+)}", lambda m: getattr(self, m[1])(depth - 1) if m[1] else m[0][0], template)

    def block(self, depth):
        return "".join(self.statement(depth) + self.pick(*BLANKS, "; ") for _ in range(self.random.randint(1, 3)))

    def statement(self, depth):
        simple = (
            "n = {number}", "s = {string}", "v = {any}", "local n = {number}", "local s, v = {string}",
            "n, s = s and 2, n .. ''", "local v, n = {any}, {number}, {call}", "v, v = {any}, {any}",
            "hash[{any}] = {any}", "hash.a = {any}", "list[#list + 1] = {number}", "list[#list] = nil",
            "table.insert(list, {string} or 1)", "v = {call}", "table.insert(list, 1, n or 1)", "v, n = unpack(list)",
            "{command}", "{command}",
        )  # fmt: skip
        nested = (
            "if {any} then {block} end", "if {test} then {block} elseif {test} then {block} else {block} end",
            "do {block} end", "if {test} then return {any} end", "for n = 1, 3 do {block} end",
            "for i = '3', 1, -0.75 do n = n + i i = 9 if {test} then break end end",
            "for n = 0.1, 0.3, 0.1 do s = s .. n end", "for i = {any}, 1, 1e308 do break end",
            "for i = 1, {any}, {any} do v = i break end",
            "for n, s, v in ipairs({{{string}, {any}, 3}}) do {block} end", "for _, x in pairs(list) do s = s .. x end",
            "do local count = 0 for _ in pairs(hash) do count = count + 1 end n = count end",
            "for key in pairs(hash) do hash[key] = nil end",
            "local function f(n, x) {block} return x, {any} end local y = {any} v, s = f({number}, y, 3) n = y",
            "local function f() {block} end for i = 1, 2 do local s = i f() v = s end",
            "local function f(x) local function g(y) return x, y, {any} end return g(n) end v = #{{f(f'a')}}",
        )  # fmt: skip
        if self.random.random() < 0.02:
            return self.fill(self.pick("x = 1", "math.floor = 1", "v.x = 1", "v()", "for _ in n do end", "s.x = 1"), 1)
        template = self.pick(*simple, *(nested if depth > 0 else ()))
        return self.fill(template, depth if "{block}" in template else 3)

    def any(self, depth):
        kind = self.pick(self.number, self.string, self.test, self.call, None)
        return kind(depth) if kind and depth > 0 else self.pick("n", "s", "v", "nil", "true", "false", *NUMBERS[:3])

    def number(self, depth):
        if self.random.random() < 0.02:
            return self.pick(*OTHERS, *STRINGS, "v")
        if depth <= 0:
            return self.pick("n", "#list", "#ARGV", *NUMBERS, *NUMERALS)
        templates = (
            *(f"{{number}} {operator} {{number}}" for operator in "+-*/%"), "({number})", "- {number}", "#({string})",
            "math.floor({number})", "math.ceil({number})", "math.min({number}, {number})", "math.max({number}, n, 2)",
            "tonumber({number})", "table.getn(list)", "({test} and {number} or {number})",
        )  # fmt: skip
        return self.fill(self.pick(*templates), depth - self.random.randint(0, 1))

    def string(self, depth):
        if depth <= 0:
            return self.pick("s", "s", *STRINGS)
        templates = (
            "{string} .. {string}",
            "{string} .. {number}",
            "tostring({number})",
            "tostring({test})",
            "string.sub({string}, {number})",
            "string.sub({any}, -3, {number})",
            "string.sub('abcdef', {number}, -2)",
            "type({any})",
        )
        return self.fill(self.pick(*templates), depth - self.random.randint(0, 1))

    def test(self, depth):
        order = self.pick("<", ">", "<=", ">=")
        templates = (
            f"n + {{number}} {order} 1 * {{number}}", f"{{string}} {order} {{string}}", "{any} == {any}",
            "({any}) ~= ({any})", "not {any}", "({test} or {test} and {test})",
            f"{{any}} {order} {{any}}" if self.random.random() < 0.2 else "true",
        )  # fmt: skip
        return self.fill(self.pick(*templates), depth) if depth > 0 else self.pick("true", "false", "n == 1")

    def call(self, depth):
        if self.random.random() < 0.1:
            function = self.pick(
                "tonumber", "type", "unpack", "table.getn", "math.max", "math.ceil", "redis.error_reply"
            )
            return self.fill(function + self.pick("()", "({any})", "({any}, {any})", "'7'", "{{7}}"), depth)
        templates = (
            "tonumber({string})",
            f"tonumber({self.pick(*NUMERALS, *STRINGS, *NUMBERS)}, {self.pick(2, 8, 10, 16, 36)})", "unpack(list)",
            "(unpack(list))", "unpack(list, 2)", "unpack(ARGV, 0, 3)", "redis.replicate_commands()", "{command}",
        )  # fmt: skip
        return self.fill(self.pick(*templates), depth)

    def command(self, depth):
        arguments = self.pick(
            "'get', KEYS[1]", "'SET', KEYS[1], {any}", "'set', KEYS[1], {number}, 'NX'", "'getset', KEYS[1], {string}",
            "'del', unpack(KEYS)", "'type', KEYS[1]", "'pttl', KEYS[1]", "'exists', KEYS[1]", "'get'", "",
            "'zadd', KEYS[1], 1.5, {string}", "'zrange', KEYS[1], 0, -1, 'withscores'", "'zscore', KEYS[1], 'a'",
        )  # fmt: skip
        return self.fill(f"redis.{self.pick('call', 'pcall', 'pcall')}({arguments})", depth)

    def reply(self, depth):
        templates = (
            "redis.error_reply({string})",
            "redis.status_reply({any})",
            "{{err = {any}, 1}}",
            "{{{{ok = {string}}}}}",
        )
        return self.fill(self.pick(*templates), depth)
