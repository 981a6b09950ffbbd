"""Parses a selector by recursive descent, with one method for each level of precedence.

From the loosest: OR; AND; `=`, `<>` and IS NULL; the other comparisons; `+` and `-`; `*`, `/` and
`%`; signs and NOT. ActiveMQ binds NOT this tightly, although SQL does not.

Each method returns an Expression (expressions.py). It has a `test` if it is a condition, a `name`
if it is an identifier, and a `value` if it is a literal.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NoReturn

from node.base.filters.cel import ORDERS
from node.base.filters.selector import expressions as build
from node.base.filters.selector.expressions import Expression
from node.base.filters.selector.like import LikePattern
from node.base.filters.selector.tokens import SelectorError, Token, number_of, tokens_of, unquoted

NESTING_MAX = 50  # of parentheses, signs and NOT
DEPTH_MAX = 200  # of operators that are applied to each other's results
SLOW_LIKE_CHARACTERS_MAX = 1_000

_CONVERTS_STRINGS = "convert_string_expressions:"
_ALLOWS_HYPHENS = "hyphenated_props:"
_PREFIXES = re.compile(f"(?:{_CONVERTS_STRINGS}|{_ALLOWS_HYPHENS})*")
_CONSTANTS = {"TRUE": True, "FALSE": False, "NULL": None}
_SHOWN_CHARACTERS_MAX = 40
_LIKE_CHARACTERS_PER_OPERAND = 256  # For the estimate of a pattern's cost.


class TokenReader:
    """The base of the parsers of selectors and of AMQP's SQL filters, with one token of lookahead.

    `operands` counts all operands, including repeated ones, as an estimate of evaluation cost.
    """

    def __init__(self, tokens: Iterator[Token]) -> None:
        self.operands = 0
        self._tokens = tokens
        self._next = next(tokens)
        self._nesting = 0
        self._slow_like_characters = 0

    def _like(self, left: Expression, sign: Token) -> Expression:
        text = self._string()
        escape = None
        if self._accept("ESCAPE"):
            position = self._next.position
            escape = self._string()
            if len(escape) != 1 or escape > "\uffff":  # It must fit in a Java char.
                raise SelectorError(position, "ESCAPE takes exactly one character")
        pattern = LikePattern(self._like_text(text, escape, sign), escape)
        self._slow_like_characters += pattern.slow_characters
        if self._slow_like_characters > SLOW_LIKE_CHARACTERS_MAX:
            raise SelectorError(
                sign.position,
                "the parts of LIKE patterns that lie between two % and contain _"
                f" may have at most {SLOW_LIKE_CHARACTERS_MAX} characters in all",
            )
        self.operands += 1 + text.count("%") + len(text) // _LIKE_CHARACTERS_PER_OPERAND
        return build.like(left, pattern)

    def _like_text(self, text: str, escape: str | None, sign: Token) -> str:
        """Returns a pattern in the notation of `LikePattern`."""
        return text

    def _nest(self) -> Token:
        """Consumes a token that opens a level of nesting, and returns it."""
        opening, self._next = self._next, next(self._tokens)
        self._nesting += 1
        if self._nesting > NESTING_MAX:
            problem = f"parentheses, signs and NOT may be nested at most {NESTING_MAX} deep"
            raise SelectorError(opening.position, problem)
        return opening

    def _string(self) -> str:
        return unquoted(self._accept("text") or self._refuse("a string in single quotes"))

    def _accept(self, *kinds: str) -> Token | None:
        """Consumes and returns the next token if it is of one of these kinds."""
        token = self._next
        if token.kind not in kinds:
            return None
        self._next = next(self._tokens)
        return token

    def _expect(self, kind: str) -> None:
        if not self._accept(kind):
            self._refuse(kind)

    def _refuse(self, expected: str) -> NoReturn:
        raise SelectorError(self._next.position, f"expected {expected}, found {_shown(self._next)}")


class Parser(TokenReader):
    """Parses one selector."""

    def __init__(self, text: str) -> None:
        prefixes = _prefixes_of(text)
        super().__init__(tokens_of(text, len(prefixes), allows_hyphens=_ALLOWS_HYPHENS in prefixes))
        self._converts = _CONVERTS_STRINGS in prefixes
        self._atoms: dict[str, Expression] = {}  # Identifiers and literals, by their text.

    def parse(self) -> Expression:
        """Returns a condition. Raises SelectorError."""
        first = self._next
        expression = self._disjunction()
        if self._next.kind != "end":
            self._refuse("an operator or the end")
        condition = _as_condition(expression, first)
        if condition.depth > DEPTH_MAX:
            problem = f"more than {DEPTH_MAX} operators are applied to each other's results"
            raise SelectorError(first.position, problem)
        return condition

    def _disjunction(self) -> Expression:
        operands = [(self._next, self._conjunction())]
        while self._accept("OR"):
            operands.append((self._next, self._conjunction()))
        return _junction(operands, decisive=True)

    def _conjunction(self) -> Expression:
        operands = [(self._next, self._equality())]
        while self._accept("AND"):
            operands.append((self._next, self._equality()))
        return _junction(operands, decisive=False)

    def _equality(self) -> Expression:
        left = self._comparison()
        while sign := self._accept("=", "<>", "IS"):
            if sign.kind == "IS":
                is_negated = self._accept("NOT") is not None
                self._expect("NULL")
                left = build.is_null(left)
            else:
                is_negated = sign.kind == "<>"
                right = self._comparison()
                _check_equatable(left, right, sign)
                left = build.equality(left, right, self._converts)
            if is_negated:
                left = build.inverse(left)
        return left

    def _comparison(self) -> Expression:
        left = self._sum()
        while sign := self._accept(*ORDERS, "NOT", "BETWEEN", "LIKE", "IN"):
            is_negated = sign.kind == "NOT"
            if is_negated:
                sign = self._accept("BETWEEN", "LIKE", "IN") or self._refuse("BETWEEN, LIKE or IN")
            if sign.kind in ORDERS:
                right = self._sum()
                _check_ordered(sign, left, right)
                left = build.ordering(sign.kind, left, right, self._converts)
            elif sign.kind == "BETWEEN":
                low = self._sum()
                self._expect("AND")
                high = self._sum()
                _check_ordered(sign, left, low, high)
                left = build.between(left, low, high, self._converts, is_negated=is_negated)
            else:
                left = self._like(left, sign) if sign.kind == "LIKE" else self._in(left, sign)
                if is_negated:
                    left = build.inverse(left)
        return left

    def _in(self, left: Expression, sign: Token) -> Expression:
        if left.name is None:
            raise SelectorError(sign.position, "IN needs an identifier on its left")
        self._expect("(")
        texts = {self._string()}
        while self._accept(","):
            texts.add(self._string())
        self._expect(")")
        return build.membership(left, frozenset(texts))

    def _sum(self) -> Expression:
        left = self._product()
        while sign := self._accept("+", "-"):
            left = build.arithmetic(sign.kind, left, self._product())
        return left

    def _product(self) -> Expression:
        left = self._operand()
        while sign := self._accept("*", "/", "%"):
            left = build.arithmetic(sign.kind, left, self._operand())
        return left

    def _operand(self) -> Expression:
        """Parses any signs, and then an atom, an expression in parentheses, or NOT and an operand.

        A sequence of signs becomes one closure, because a selector can have thousands of them.
        """
        outer_nesting = self._nesting
        negations = 0
        while self._next.kind in ("+", "-"):
            if self._nest().kind == "-":
                negations += 1
        signs = self._nesting - outer_nesting
        self.operands += 1 + signs
        if self._next.kind == "(":
            self._nest()
            inner = self._disjunction()
            self._expect(")")
        elif self._next.kind == "NOT":
            self._nest()
            first = self._next
            inner = build.inverse(_as_condition(self._operand(), first))
        else:
            inner = self._shared_atom()
        self._nesting = outer_nesting
        return build.negative(inner, negations) if negations else inner

    def _shared_atom(self) -> Expression:
        """Parses an identifier or a literal. Repeated ones share an Expression, to save memory."""
        token = self._next
        if (atom := self._atoms.get(token.text)) is None:
            atom = self._atoms[token.text] = self._atom()
        else:
            self._next = next(self._tokens)
        if atom.name is not None and self._next.kind == "(":
            raise SelectorError(token.position, f"functions are not supported: {_shown(token)}")
        return atom

    def _atom(self) -> Expression:
        if token := self._accept("name", "quoted"):
            return build.identifier(token.text if token.kind == "name" else unquoted(token))
        if token := self._accept("text"):
            return build.literal(unquoted(token))
        if token := self._accept("integer", "double"):
            return build.literal(number_of(token))
        if token := self._accept(*_CONSTANTS):
            return build.literal(_CONSTANTS[token.kind])
        if self._next.kind in ("XPATH", "XQUERY"):
            problem = f"{self._next.kind} is not supported, because selectors do not read the body"
            raise SelectorError(self._next.position, problem)
        self._refuse("an identifier, a literal or (")


def _prefixes_of(selector: str) -> str:
    """Returns the options, such as `hyphenated_props:`, with which a selector begins."""
    match = _PREFIXES.match(selector)
    return match[0] if match else ""


def _shown(token: Token) -> str:
    text = token.text[:_SHOWN_CHARACTERS_MAX].encode(errors="replace").decode()
    return "the end" if token.kind == "end" else text


def _as_condition(expression: Expression, first: Token) -> Expression:
    """Lets an identifier serve as a condition. An error points to the `first` token."""
    if expression.test is not None:
        return expression
    if expression.name is None:
        raise SelectorError(first.position, "expected a condition, found a number or a string")
    return build.truth_of(expression)


def _junction(operands: list[tuple[Token, Expression]], *, decisive: bool) -> Expression:
    """Joins operands, each of which comes with its first token for error messages.

    One operand with the `decisive` value decides the result: True for OR, and False for AND.
    """
    if len(operands) == 1:
        _, only = operands[0]
        return only
    conditions = [_as_condition(operand, first) for first, operand in operands]
    return build.junction(conditions, decisive=decisive)


def _check_equatable(left: Expression, right: Expression, sign: Token) -> None:
    if any(one.is_literal and one.value is None for one in (left, right)):
        raise SelectorError(sign.position, "NULL cannot be compared; write IS NULL or IS NOT NULL")
    if left.is_literal and right.is_literal and left.test and not right.test:
        raise SelectorError(sign.position, "a boolean cannot be compared with a number or a string")


def _check_ordered(sign: Token, *operands: Expression) -> None:
    for operand in operands:
        if operand.test is not None:
            problem = f"{sign.kind} does not apply to conditions, booleans or NULL"
            raise SelectorError(sign.position, f"{problem}; to negate it, write NOT (...)")
        if isinstance(operand.value, str):
            raise SelectorError(sign.position, f"{sign.kind} does not apply to a string literal")


def conjunction(selector: str, condition: str) -> str:
    """Returns `(selector) AND (condition)`. A line break ends any trailing `--` comment."""
    prefixes = _prefixes_of(selector)
    return f"{prefixes}({selector.removeprefix(prefixes)}\n) AND ({condition})"
