"""Parses the subset of Lua 5.1 that lock scripts use, with the syntax errors that Redis reports.

An expression becomes a list of operations. The first one yields a value, and each of the others transforms it. The
result therefore nests no deeper than the source does, however long a chain such as ``a.b.c + 1 + 2`` is.

A local function can only be called by its name, and not from its own body. It therefore never outlives the variables
that it uses, and no variable exists twice at one time, so a run needs neither closures nor a stack.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeVar

from .arguments import strtod
from .lua_values import c_string, check_string, unsupported
from .replies import Error, Refused

SCRIPT_BYTES_MAX: Final = 8 * 1024
SCRIPT_TOKENS_MAX: Final = 1000
SCRIPT_NESTING_MAX: Final = 40

_TOKEN: Final = re.compile(
    rb"""(?P<blank>(?:\s+ | --\[(?P<signs>=*)\[.*?\](?P=signs)\] | --(?!\[=*\[)[^\n]*)+)
    | \[(?P<level>=*)\[\n?(?P<long>.*?)\](?P=level)\] | (?P<unfinished>(?:--)?\[=*\[).* | (?P<name>[A-Za-z_]\w*)
    | (?P<number>\.?\d[\d.]*(?:[eE][-+]?)?\w*) | (?P<quote>["'])(?P<body>(?:(?!(?P=quote))[^\\\n]|\\.)*)
    | (?P<delimiter>\[=+) | \.{1,3} | [=~<>]= | .""",
    re.DOTALL | re.VERBOSE,
)
_ESCAPE: Final = re.compile(rb"\\(?:(\d{1,3})|(.))", re.DOTALL)
_CONTROLS: Final = bytes.maketrans(b"abfnrtv", b"\a\b\f\n\r\t\v")
_CONSTANTS: Final = {"nil": None, "true": True, "false": False}
_BLOCK_ENDS: Final = {"else", "elseif", "end", "until", "<eof>"}
_CALL_STARTS: Final = ("(", "{", "<string>")
_UNSUPPORTED: Final = {"function", "repeat", "while", "^", "...", ":"}
_KEYWORDS: Final = {"and", "break", "do", "for", "if", "in", "local", "not", "or", "return", "then"}.union(
    _CONSTANTS, _BLOCK_ENDS, _UNSUPPORTED
)
_PRECEDENCE: Final = {
    operator: level
    for level, operators in enumerate(("or", "and", "< > <= >= ~= ==", "..", "+ -", "* / %"), 1)
    for operator in operators.split()
}
_UNARY_PRECEDENCE: Final = 7

T = TypeVar("T")


class Token(NamedTuple):
    kind: str
    """``<name>``, ``<number>``, ``<string>``, ``<eof>``, or the keyword or symbol itself."""
    text: bytes
    line: int
    value: float | bytes | None = None


class Node:
    """A statement, or one operation of an expression. Its ``kind`` determines its ``operand``.

    Statements:
        ``=``: The targets and the expressions. A call as a statement is an assignment without targets.
        ``if``: The pairs of a condition and a block, and the ``else`` block. ``do`` is an ``if`` without conditions.
        ``for``: Whether the loop is numeric, its expressions, the numbers of its variables, and its block.
        ``return``: The expressions. ``break`` has no operand.

    Operations:
        ``constant``, ``local``, ``global``: The value, the variable's number, or the variable's name.
        ``table``: The pairs of a key, or None, and a value.
        ``function``: The numbers of a local function's parameters, and its block.
        ``call``: The arguments.
        ``index`` and binary operators: The expression on the right. Unary operators and ``parentheses`` have none.
    """

    __slots__ = ("kind", "line", "operand", "origin")

    def __init__(self, kind: str, line: int, operand: Any = None, origin: tuple[str, bytes] | None = None) -> None:
        self.kind = kind
        self.line = line
        self.operand = operand
        self.origin = origin
        """The variable or field that the operation reads, for error messages."""


class _Function(NamedTuple):
    parameters: range
    body: list[Node]
    depth: int
    """The levels of nesting that a call adds, including those of the functions that it calls."""


def _syntax_error(problem: str, near: bytes, line: int) -> Error:
    return Error(
        b"ERR Error compiling script (new function): user_script:%d: %s near '%s'"
        % (line, problem.encode(), c_string(near))
    )


def _tokens(source: bytes) -> Iterator[Token]:
    source, position, line, word = re.sub(rb"\r\n?|\n\r", b"\n", source), 0, 1, ""
    while match := _TOKEN.match(source, position):
        text, position = match[0], match.end()
        line += text.count(b"\n")
        if match["long"] is not None:
            body, level = check_string(match["long"]), match["level"]
            yield Token("<string>", b"[%s[%s]%s]" % (level, body, level), line, body)
        elif match["unfinished"]:
            raise _syntax_error(f"unfinished long {'comment' if text.startswith(b'-') else 'string'}", b"<eof>", line)
        elif quote := match["quote"]:
            body = _unescape(match["body"], quote, line)
            if not source.startswith(quote, position):
                raise _syntax_error("unfinished string", quote + body if b"\n" in source[position:] else b"<eof>", line)
            position += 1
            yield Token("<string>", quote + body + quote, line, check_string(body))
        elif match["number"]:
            if (number := strtod(text)) is None:
                raise _syntax_error("malformed number", text, line)
            yield Token("<number>", text, line, number)
        elif match["delimiter"]:
            raise _syntax_error("invalid long string delimiter", text, line)
        elif not match["blank"]:
            previous, word = word, text.decode("latin-1")
            if word in _UNSUPPORTED and (previous, word) != ("local", "function"):
                raise unsupported(f"'{word}' (line {line})")
            yield Token("<name>" if match["name"] and word not in _KEYWORDS else word, text, line)
    while True:
        yield Token("<eof>", b"<eof>", line)


def _unescape(body: bytes, quote: bytes, line: int) -> bytes:
    def replace(escape: re.Match[bytes]) -> bytes:
        if escape[2]:
            return escape[2].translate(_CONTROLS)
        if int(escape[1]) > 255:
            raise _syntax_error("escape sequence too large", quote + _ESCAPE.sub(replace, body[: escape.start()]), line)
        return bytes([int(escape[1])])

    return _ESCAPE.sub(replace, body)


class Parser:
    """A recursive-descent parser for one script. It resolves each local variable to a number."""

    def __init__(self, source: bytes) -> None:
        self.tokens = 0
        """The number of tokens consumed so far, also after an error."""
        self._source = source
        self._stream = _tokens(source)
        self._token = self._previous = Token("", b"", 1)
        self._peeked: Token | None = None
        self._scope: dict[bytes, int | _Function | None] = {}
        """The number of each visible variable, and each visible function. A function is None within its own body."""
        self._variables = 0
        self._first_own_variable = 0
        """The number of the current function's first variable. Lua's errors call the earlier ones upvalues."""
        self._deepest = 0
        self._loop_depth = 0
        self._depth = -2  # The script's own block and the expressions of its statements are not nested in anything.

    def parse(self) -> list[Node]:
        """Return the statements. Raise ``Error`` for invalid Lua, and ``Refused`` for Lua outside the subset."""
        if len(self._source) > SCRIPT_BYTES_MAX:
            raise Refused(f"LIMIT a script must have at most {SCRIPT_BYTES_MAX} bytes, got {len(self._source)}")
        if self._source.startswith(b"#!"):
            raise unsupported("a '#!' line")
        self._token = next(self._stream)
        statements = self._block()
        if self._token.kind != "<eof>":
            raise self._error("'<eof>' expected")
        return statements

    def _advance(self) -> Token:
        self.tokens += 1
        if self.tokens > SCRIPT_TOKENS_MAX:
            raise Refused(f"LIMIT a script must have at most {SCRIPT_TOKENS_MAX} tokens")
        self._previous, self._token, self._peeked = self._token, self._peeked or next(self._stream), None
        return self._previous

    def _peek(self) -> str:
        self._peeked = self._peeked or next(self._stream)
        return self._peeked.kind

    def _accept(self, kind: str) -> bool:
        """Consume the current token if it is of this kind, and return whether it was."""
        if self._token.kind != kind:
            return False
        self._advance()
        return True

    def _expect(self, kind: str, opener: Token | None = None) -> Token:
        if self._token.kind == kind:
            return self._advance()
        if opener is None or opener.line == self._token.line:
            raise self._error(f"'{kind}' expected")
        raise self._error(f"'{kind}' expected (to close '{opener.kind}' at line {opener.line})")

    def _error(self, problem: str) -> Error:
        text = self._token.text
        is_control = text[0] < 32 or text[0] == 127
        return _syntax_error(problem, b"char(%d)" % text[0] if is_control else text, self._token.line)

    def _node(self, kind: str, operand: object = None, origin: tuple[str, bytes] | None = None) -> Node:
        return Node(kind, self._previous.line, operand, origin)

    def _nest(self) -> None:
        self._depth += 1
        self._reach(self._depth)

    def _reach(self, depth: int) -> None:
        self._deepest = max(self._deepest, depth)
        if depth > SCRIPT_NESTING_MAX:
            raise Refused(f"LIMIT a script must have at most {SCRIPT_NESTING_MAX} levels of nesting")

    def _comma_separated(self, parse_one: Callable[[], T]) -> list[T]:
        items = [parse_one()]
        while self._accept(","):
            items.append(parse_one())
        return items

    def _name(self) -> bytes:
        return self._expect("<name>").text

    def _declare(self, names: list[bytes]) -> range:
        slots = range(self._variables, self._variables + len(names))
        self._variables += len(names)
        self._scope = {**self._scope, **dict(zip(names, slots, strict=True))}
        return slots

    def _block(self) -> list[Node]:
        self._nest()
        outer_scope = self._scope
        statements: list[Node] = []
        while self._token.kind not in _BLOCK_ENDS and not (statements and statements[-1].kind in ("return", "break")):
            statements.append(self._statement())
            self._accept(";")
        self._scope = outer_scope
        self._depth -= 1
        return statements

    def _statement(self) -> Node:
        """Parse one statement.

        A ``do`` block and the definition of a local function become an ``if`` without conditions, so that the
        interpreter needs no further kinds of nodes. The definition does nothing, because each call carries the body.
        """
        opener = self._token
        if self._accept("local"):
            if self._accept("function"):
                self._function()
                return self._node("if", ([], []))
            names = self._comma_separated(self._name)
            values = self._comma_separated(self._expression) if self._accept("=") else []
            return self._node("=", ([[self._node("local", slot)] for slot in self._declare(names)], values))
        if self._accept("return"):
            is_bare = self._token.kind in _BLOCK_ENDS or self._token.kind == ";"
            return self._node("return", [] if is_bare else self._comma_separated(self._expression))
        if self._accept("break"):
            if not self._loop_depth:
                raise self._error("no loop to break")
            return self._node("break")
        if self._accept("if"):
            statement = self._if()
        elif self._accept("for"):
            statement = self._for()
        elif self._accept("do"):
            statement = self._node("if", ([], self._block()))
        else:
            return self._assignment_or_call()
        self._expect("end", opener)
        return statement

    def _function(self) -> None:
        """Parse a local function after its keyword, and add it to the scope."""
        name, outer_scope = self._name(), self._scope
        opener = Token("function", b"function", self._expect("(").line)
        names = [] if self._token.kind == ")" else self._comma_separated(self._parameter)
        self._expect(")")
        outer = self._first_own_variable, self._loop_depth, self._deepest
        self._first_own_variable, self._loop_depth, self._deepest = self._variables, 0, self._depth
        self._scope = {**outer_scope, name: None}
        function = _Function(self._declare(names), self._block(), self._deepest - self._depth)
        self._expect("end", opener)
        self._first_own_variable, self._loop_depth, self._deepest = outer
        self._scope = {**outer_scope, name: function}

    def _parameter(self) -> bytes:
        if self._token.kind != "<name>":
            raise self._error("<name> or '...' expected")
        return self._advance().text

    def _if(self) -> Node:
        branches: list[tuple[list[Node], list[Node]]] = []
        while not branches or self._accept("elseif"):
            condition = self._expression()
            self._expect("then")
            branches.append((condition, self._block()))
        return self._node("if", (branches, self._block() if self._accept("else") else []))

    def _for(self) -> Node:
        names = self._comma_separated(self._name)
        if is_numeric := len(names) == 1 and self._accept("="):
            values = [self._expression()]
            self._expect(",")
            values += [self._expression(), self._expression() if self._accept(",") else [self._node("constant", 1.0)]]
        elif self._accept("in"):
            values = self._comma_separated(self._expression)
        else:
            raise self._error("'=' or 'in' expected" if len(names) == 1 else "'in' expected")
        line, outer_scope = self._expect("do").line, self._scope
        self._loop_depth += 1
        statement = Node("for", line, (is_numeric, values, self._declare(names), self._block()))
        self._loop_depth -= 1
        self._scope = outer_scope
        return statement

    def _assignment_or_call(self) -> Node:
        targets = [self._primary()]
        if targets[0][-1].kind == "call":
            return self._node("=", ([], targets))
        while targets[-1][-1].kind in ("local", "global", "index"):
            if not self._accept(","):
                self._expect("=")
                return self._node("=", (targets, self._comma_separated(self._expression)))
            targets.append(self._primary())
        raise self._error("syntax error")

    def _expression(self, precedence_floor: int = 0) -> list[Node]:
        """Parse an expression up to the first operator whose precedence is not higher than ``precedence_floor``."""
        self._nest()
        if (operator := self._token.kind) in ("not", "-", "#"):
            self._advance()
            chain = [*self._expression(_UNARY_PRECEDENCE), self._node("negate" if operator == "-" else operator)]
        else:
            chain = self._literal() or self._primary()
        while (precedence := _PRECEDENCE.get(self._token.kind, 0)) > precedence_floor:
            operator = self._advance().kind
            right = self._expression(precedence - 1 if operator == ".." else precedence)  # ".." groups to the right.
            chain.append(self._node(operator, right, right[-1].origin if operator in ("and", "or") else None))
        self._depth -= 1
        return chain

    def _literal(self) -> list[Node]:
        """Parse a constant or a table constructor. Return an empty list if neither follows."""
        token = self._token
        if token.kind in ("<number>", "<string>") or token.kind in _CONSTANTS:
            self._advance()
            return [self._node("constant", _CONSTANTS.get(token.kind, token.value))]
        if not self._accept("{"):
            return []
        fields: list[tuple[list[Node] | None, list[Node]]] = []
        while self._token.kind != "}":
            key = None
            if self._token.kind == "[":
                key = self._subscript()
            elif self._token.kind == "<name>" and self._peek() == "=":
                key = [self._node("constant", check_string(self._name()))]
            if key:
                self._expect("=")
            fields.append((key, self._expression()))
            if not self._accept(",") and not self._accept(";"):
                break
        self._expect("}", token)
        return [self._node("table", fields)]

    def _subscript(self) -> list[Node]:
        self._advance()
        key = self._expression()
        self._expect("]")
        return key

    def _primary(self) -> list[Node]:
        """Parse a variable or an expression in parentheses, with the fields and calls that follow it."""
        token = self._token
        if self._accept("("):
            chain = self._expression()
            self._expect(")", token)
            chain.append(self._node("parentheses", None, chain[-1].origin))
        elif not self._accept("<name>"):
            raise self._error("unexpected symbol")
        elif token.text in self._scope:
            chain = [self._local(token)]
        else:
            chain = [self._node("global", token.text, ("global", token.text))]
        while (token := self._token).kind in (".", "[") or token.kind in _CALL_STARTS:
            if token.kind in (".", "["):
                key = [self._node("constant", check_string(self._name()))] if self._accept(".") else self._subscript()
                is_named = len(key) == 1 and isinstance(key[0].operand, bytes) and key[0].kind == "constant"
                chain.append(self._node("index", key, ("field", key[0].operand if is_named else b"?")))
            else:
                chain.append(Node("call", token.line, self._arguments()))
        return chain

    def _local(self, name: Token) -> Node:
        """Return the operation that yields a local variable, or a local function that is about to be called."""
        found = self._scope[name.text]
        if isinstance(found, int):
            return self._node("local", found, ("upvalue" if found < self._first_own_variable else "local", name.text))
        if found is None or self._token.kind not in _CALL_STARTS:
            use = "recursion" if found is None else "a function as a value"
            raise unsupported(f"{use} ('{name.text.decode()}' in line {name.line})")
        self._reach(self._depth + found.depth)
        return self._node("function", (found.parameters, found.body))

    def _arguments(self) -> list[list[Node]]:
        if literal := self._literal():
            return [literal]
        if self._token.line != self._previous.line:
            raise self._error("ambiguous syntax (function call x new statement)")
        opener = self._advance()
        arguments = [] if self._token.kind == ")" else self._comma_separated(self._expression)
        self._expect(")", opener)
        return arguments
