"""Compiles the SQL filters of AMQP 1.0, as RabbitMQ 4.2 understands them.

    p.subject LIKE 'order.%' AND (h.priority > 4 OR [unit price] * amount >= 99.5)

Unlike in a JMS selector, keywords are in upper case, strings are ordered, values are never
converted, and NOT binds more loosely than a comparison. Values are bool, int, float or str; see
`binary_text`. An identifier is looked up as PRIORITY, NOW_MS, `p.FIELD` or `a.NAME`. The prefixes
are the sections of a message: header, properties and application properties. None stands for both
NULL and UNKNOWN.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from node.base.filters.cel import ORDERS
from node.base.filters.selector import Selector
from node.base.filters.selector import expressions as build
from node.base.filters.selector.expressions import Expression
from node.base.filters.selector.operations import TEXT_CHARACTERS_MAX, EvaluationFailed
from node.base.filters.selector.parser import TokenReader
from node.base.filters.selector.tokens import SelectorError, Token, unquoted
from node.base.filters.selector.values import Values

CHARACTERS_MAX = 4_096
TOKENS_MAX = 200
PRIORITY = "h.priority"
NOW_MS = "UTC"
PROPERTY_FIELDS = (
    *("message_id", "user_id", "to", "subject", "reply_to", "correlation_id", "content_type"),
    *("content_encoding", "absolute_expiry_time", "creation_time", "group_id", "group_sequence"),
    "reply_to_group_id",
)

_TOKEN = re.compile(
    r"""
    (?P<space>[ \t\n\r\f]++)
  | (?P<text>'(?:[^']|'')*+' | "(?:[^"]|"")*+")
  | (?P<binary>0x(?:[\dA-F]{2})++)
  | (?P<double>\d++\.\d++(?:E[+-]?\d++)?)
  | (?P<integer>\d++)
  | (?P<name>[A-Za-z]\w*+(?:\.[A-Za-z]\w*+)?)
  | (?P<delimited>\[(?:[^\[\]\x00-\x1f\x7f]|\[\[|\]\])*+\])
  | (?P<sign><> | != | [<>]=? | [=+\-*/%(),])
    """,
    re.VERBOSE | re.ASCII,
)
_KEYWORDS = ("AND", "OR", "NOT", "LIKE", "ESCAPE", "IN", "IS", "NULL", "TRUE", "FALSE", "UTC")
_RESERVED = (
    *_KEYWORDS,
    "EXISTS",
    "NAN",
    "INF",
    "LOWER",
    "UPPER",
    "LEFT",
    "RIGHT",
    "SUBSTRING",
    "DATE",
)
_SECTIONS = {"": "a", "application_properties": "a", "properties": "p", "header": "h"}
_FIELDS = (PRIORITY, *(f"p.{name}" for name in PROPERTY_FIELDS))
_NUMBERS = (int, float)


def compile_sql(text: str) -> Selector:
    """Raises SelectorError."""
    if len(text) > CHARACTERS_MAX:
        raise SelectorError(1, f"a filter may have at most {CHARACTERS_MAX} characters")
    parser = _SqlParser(_tokens_of(text))
    test = parser.parse().evaluate
    return Selector(text, parser.operands, (), test)


def binary_text(data: bytes) -> str:
    """Returns the string that stands for bytes, which equal a string with the same UTF-8."""
    return data.decode(errors="surrogateescape")


def are_equal(left: object, right: object) -> bool:
    """Numbers of any type can be equal, but TRUE is not 1."""
    return (type(left) is bool) == (type(right) is bool) and left == right


def _tokens_of(text: str) -> Iterator[Token]:
    start = 0
    count = 0
    while start < len(text):
        if (found := _TOKEN.match(text, start)) is None:
            raise SelectorError(start + 1, f"unexpected {text[start]!r}")
        word = found[0]
        # Each sign and keyword is a kind of its own.
        kind = word if found.lastgroup == "sign" or word in _KEYWORDS else str(found.lastgroup)
        if kind != "space":
            count += 1
            if count > TOKENS_MAX:
                raise SelectorError(start + 1, f"a filter may have at most {TOKENS_MAX} tokens")
            yield Token(kind, word, start + 1)
        start = found.end()
    yield Token("end", "", len(text) + 1)


class _SqlParser(TokenReader):
    """Has one method for each level of precedence, from the loosest."""

    def parse(self) -> Expression:
        expression = self._disjunction()
        if self._next.kind != "end":
            self._refuse("an operator or the end")
        return expression

    def _disjunction(self) -> Expression:
        operands = [self._conjunction()]
        while self._accept("OR"):
            operands.append(self._conjunction())
        return _junction(operands, decisive=True)

    def _conjunction(self) -> Expression:
        operands = [self._negation()]
        while self._accept("AND"):
            operands.append(self._negation())
        return _junction(operands, decisive=False)

    def _negation(self) -> Expression:
        if self._next.kind != "NOT":
            return self._comparison()
        return build.inverse(_as_condition(self._nested(self._negation)))

    def _comparison(self) -> Expression:
        left = self._sum()
        if sign := self._accept(*_COMPARISONS):
            return _binary(_COMPARISONS[sign.kind], left, self._sum())
        is_null_test = left.name is not None and self._accept("IS")
        is_negated = self._accept("NOT")
        if is_null_test:
            self._expect("NULL")
            left = build.is_null(left)
        elif sign := self._accept("LIKE"):
            left = self._like(_of_type(str, left), sign)
        elif self._accept("IN"):
            left = self._in(left)
        elif is_negated:
            self._refuse("LIKE or IN")
        return build.inverse(left) if is_negated else left

    def _like_text(self, text: str, escape: str | None, sign: Token) -> str:
        """Returns a LIKE pattern without the escapes of ordinary characters, which AMQP allows."""
        # Each part is one character, together with the escape before it.
        parts = re.findall(f"{re.escape(escape)}?." if escape else ".", text, re.DOTALL)
        ends_with_lone_escape = escape in parts
        if ends_with_lone_escape or re.search(r"[\x00-\x1f\x7f]", text):
            raise SelectorError(
                sign.position, "the pattern is incomplete or has control characters"
            )
        return "".join(part if part[-1] in ("%", "_", escape) else part[-1] for part in parts)

    def _in(self, left: Expression) -> Expression:
        self._expect("(")
        members = [self._sum().evaluate]
        while self._accept(","):
            members.append(self._sum().evaluate)
        self._expect(")")

        def evaluate(values: Values) -> bool | None:
            if (value := left.evaluate(values)) is None:
                return None
            return any(_apply(are_equal, value, member(values)) for member in members)

        return Expression(evaluate)

    def _sum(self) -> Expression:
        left = self._product()
        while sign := self._accept("+", "-"):
            left = _binary(partial(_calculate, sign.kind), left, self._product())
        return left

    def _product(self) -> Expression:
        left = self._signed()
        while sign := self._accept("*", "/", "%"):
            left = _binary(partial(_calculate, sign.kind), left, self._signed())
        return left

    def _signed(self) -> Expression:
        if sign := self._accept("+", "-"):
            return _binary(partial(_calculate, sign.kind), build.literal(0), self._primary())
        return self._primary()

    def _primary(self) -> Expression:
        self.operands += 1
        if self._next.kind == "(":
            inner = self._nested(self._disjunction)
            self._expect(")")
            return inner
        if self._accept("UTC"):
            self._expect("(")
            self._expect(")")
            return build.identifier(NOW_MS)
        if token := self._accept("name", "delimited"):
            return build.identifier(_identifier(token))
        token = self._accept(*_LITERALS) or self._refuse("an identifier, a literal or (")
        return build.literal(_LITERALS[token.kind](token))

    def _nested(self, parse: Callable[[], Expression]) -> Expression:
        self._nest()
        inner = parse()
        self._nesting -= 1
        return inner


def _identifier(token: Token) -> str:
    if token.kind == "delimited":
        return "a." + token.text[1:-1].replace("[[", "[").replace("]]", "]")
    if token.text.upper() in _RESERVED:
        raise SelectorError(token.position, f"{token.text} is a reserved word")
    section, _, field = token.text.rpartition(".")
    name = f"{_SECTIONS.get(section, section)}.{field}"
    if not name.startswith("a.") and name not in _FIELDS:
        raise SelectorError(token.position, "a filter cannot read this field")
    return name


def _of_type(kind: type, operand: Expression) -> Expression:
    """Makes the values of all other types UNKNOWN."""
    read = operand.evaluate
    return Expression(lambda values: value if type(value := read(values)) is kind else None)


_as_condition = partial(_of_type, bool)


def _junction(operands: list[Expression], *, decisive: bool) -> Expression:
    """Returns an OR if `decisive` is True, and otherwise an AND."""
    if len(operands) == 1:
        return operands[0]
    return build.junction(list(map(_as_condition, operands)), decisive=decisive)


def _binary(
    operation: Callable[[Any, Any], object], left: Expression, right: Expression
) -> Expression:
    return Expression(
        lambda values: _apply(operation, left.evaluate(values), right.evaluate(values))
    )


def _apply(operation: Callable[[Any, Any], object], left: Any, right: Any) -> object:
    """Propagates NULL. Raises EvaluationFailed if both operands are overlong texts."""
    if left is None or right is None:
        return None
    if type(left) is type(right) is str and min(len(left), len(right)) > TEXT_CHARACTERS_MAX:
        raise EvaluationFailed
    return operation(left, right)


def _are_ordered(sign: str, left: Any, right: Any) -> bool:
    are_numbers = type(left) in _NUMBERS and type(right) in _NUMBERS
    return (are_numbers or type(left) is type(right) is str) and ORDERS[sign](left, right)


def _calculate(sign: str, left: Any, right: Any) -> object:
    types = (int,) if sign == "%" else _NUMBERS
    if type(left) not in types or type(right) not in types:
        return None
    try:
        return _ARITHMETIC[sign](left, right)
    except ArithmeticError:
        return None


def _remainder(left: int, right: int) -> int:
    """The result has the sign of the dividend."""
    return abs(left) % abs(right) * (-1 if left < 0 else 1)


_ARITHMETIC: dict[str, Callable[[Any, Any], object]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "%": _remainder,
}
_COMPARISONS: dict[str, Callable[[Any, Any], object]] = {
    "=": are_equal,
    **dict.fromkeys(("<>", "!="), lambda left, right: not are_equal(left, right)),
    **{sign: partial(_are_ordered, sign) for sign in ORDERS},
}
_LITERALS: dict[str, Callable[[Token], object]] = {
    "text": unquoted,
    "binary": lambda token: binary_text(bytes.fromhex(token.text[2:])),
    "double": lambda token: float(token.text),
    "integer": lambda token: int(token.text),
    "TRUE": lambda _: True,
    "FALSE": lambda _: False,
}
