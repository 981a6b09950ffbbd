"""Parses and evaluates the operators in the arrays of an SNS filter policy.

The error texts are those of AWS.
"""

from __future__ import annotations

import ipaddress
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any

import orjson

from node.base.filters.sns_fields import Values, rounded
from node.base.work.steps import Steps

TOO_COMPLEX = "FilterPolicy: Filter policy is too complex"
_STRING_OPERATORS = ("prefix", "suffix", "equals-ignore-case", "wildcard")
OPERATOR_NAMES = (*_STRING_OPERATORS, "anything-but", "cidr", "exists", "numeric")
_COMPARISONS = ("<", "<=", "=", ">", ">=")
_WILDCARDS_MAX = 3
_ADDRESS_CHARS_MAX = 45
_TESTS_PER_STEP = 100
_WILDCARD_PART = re.compile(r"(?P<text>(?:[^*\\]+|\\[*\\])*+)(?P<end>\*+|\\|)")


class InvalidFilterPolicy(ValueError):
    """The text is what follows "Invalid parameter: " in AWS's message."""


class Operator(ABC):
    __slots__ = ()

    @abstractmethod
    def accepts(self, values: Values) -> Steps[bool]:
        """Returns whether any value of a field satisfies the operator."""

    @property
    def wildcards(self) -> int:
        return 0

    @property
    def points(self) -> int:
        """Returns the operator's share of what AWS calls wildcard complexity."""
        return self.wildcards if self.wildcards <= 1 else 3 * self.wildcards


@dataclass(frozen=True, slots=True)
class _Exact(Operator):
    """Stands for all the plain values of an array."""

    wanted: Values

    def accepts(self, values: Values) -> Steps[bool]:
        yield
        return not (
            values.strings.keys().isdisjoint(self.wanted.strings.keys())
            and values.numbers.keys().isdisjoint(self.wanted.numbers.keys())
            and values.literals.keys().isdisjoint(self.wanted.literals.keys())
        )


@dataclass(frozen=True, slots=True)
class _AnythingBut(Operator):
    excluded: Values

    def accepts(self, values: Values) -> Steps[bool]:
        yield
        return not (
            values.strings.keys() <= self.excluded.strings.keys()
            and values.numbers.keys() <= self.excluded.numbers.keys()
            and values.literals.keys() <= self.excluded.literals.keys()
        )

    @property
    def points(self) -> int:
        return 1


@dataclass(frozen=True, slots=True)
class _Exists(Operator):
    """A field whose only values are null or empty satisfies neither form."""

    is_wanted: bool

    def accepts(self, values: Values) -> Steps[bool]:
        yield
        if not self.is_wanted:
            return not values
        return len(values) > ("" in values.strings) + (None in values.literals)


@dataclass(frozen=True, slots=True)
class _Range(Operator):
    """Both bounds are inclusive."""

    low: float
    high: float

    def accepts(self, values: Values) -> Steps[bool]:
        return _any(lambda number: self.low <= number <= self.high, values.numbers)


@dataclass(frozen=True, slots=True)
class _StringTest(Operator):
    test: Callable[[str], bool]
    stars: int = 0

    def accepts(self, values: Values) -> Steps[bool]:
        return _any(self.test, values.strings)

    @property
    def wildcards(self) -> int:
        return self.stars


@dataclass(frozen=True, slots=True)
class _Negated(Operator):
    excluded: _StringTest

    def accepts(self, values: Values) -> Steps[bool]:
        if values.numbers or values.literals:
            return True
        test = self.excluded.test
        return (yield from _any(lambda text: not test(text), values.strings))

    @property
    def wildcards(self) -> int:
        return self.excluded.wildcards

    @property
    def points(self) -> int:
        return 1 + self.excluded.points


def invalid(reason: str) -> InvalidFilterPolicy:
    return InvalidFilterPolicy(f"FilterPolicy: {reason}")


def parse_operators(array: list[Any]) -> tuple[Operator, ...]:
    operators = [_operator(member) for member in array if isinstance(member, dict)]
    plain = [member for member in array if not isinstance(member, dict)]
    return (_Exact(_scalars(plain)), *operators) if plain else tuple(operators)


def _any[T](test: Callable[[T], bool], items: Iterable[T]) -> Steps[bool]:
    rest = iter(items)
    while some := list(islice(rest, _TESTS_PER_STEP)):
        is_found = any(map(test, some))
        yield
        if is_found:
            return True
    return False


def _scalars(members: list[Any]) -> Values:
    if not {list, dict}.isdisjoint(map(type, members)):
        raise invalid("Match value must be String, number, true, false, or null")
    values = Values()
    values.add_scalars(members)
    return values


def _operator(expression: dict[str, Any]) -> Operator:
    name, operand = _only_member(expression)
    if name in _STRING_OPERATORS:
        return _string_test(name, operand)
    if name == "anything-but":
        return _anything_but(operand)
    if name == "numeric":
        return _numeric(operand)
    if name == "cidr":
        return _cidr(operand)
    if name != "exists":
        raise invalid(f"Unrecognized match type {name}")
    if not isinstance(operand, bool):
        raise invalid("exists match pattern must be either true or false.")
    return _Exists(operand)


def _only_member(expression: dict[str, Any]) -> tuple[str, Any]:
    if not expression:
        raise invalid("Match expression name not found")
    if len(expression) > 1:
        raise invalid("Only one key allowed in match expression")
    return next(iter(expression.items()))


def _anything_but(operand: Any) -> Operator:
    if operand == []:
        raise invalid("Empty arrays are not allowed")
    if not isinstance(operand, dict):
        return _AnythingBut(_scalars(operand if isinstance(operand, list) else [operand]))
    name, pattern = _only_member(operand)
    if name not in _STRING_OPERATORS:
        raise invalid(f"Unsupported anything-but pattern: {name}")
    return _Negated(_string_test(name, pattern))


def _string_test(name: str, pattern: Any) -> _StringTest:
    if not isinstance(pattern, str):
        raise invalid(f"{name} match pattern must be a string")
    if name == "prefix":
        return _StringTest(lambda text: text.startswith(pattern))
    if name == "suffix":
        return _StringTest(lambda text: text.endswith(pattern))
    if name == "equals-ignore-case":
        lower = pattern.lower()
        return _StringTest(lambda text: text.lower() == lower)
    parts = _between_stars(pattern)
    return _StringTest(lambda text: _fits(parts, text), stars=len(parts) - 1)


def _between_stars(pattern: str) -> list[str]:
    """Splits a wildcard pattern, in which a backslash escapes a star or a backslash."""
    parts = []
    for found in _WILDCARD_PART.finditer(pattern):
        if found["end"] == "\\":
            raise invalid(f"Invalid escape character at pos {found.start('end')}")
        if found["end"].startswith("**"):
            raise invalid(f"Consecutive wildcard characters at pos {found.start('end')}")
        pieces = found["text"].split("\\\\")
        parts.append("\\".join(piece.replace("\\*", "*") for piece in pieces))
        if not found["end"]:
            break
        if len(parts) > _WILDCARDS_MAX:
            raise InvalidFilterPolicy(TOO_COMPLEX)
    return parts


def _fits(parts: list[str], text: str) -> bool:
    """Takes the first occurrence of each part, which never needs backtracking."""
    if len(parts) == 1:
        return text == parts[0]
    start = len(parts[0])
    end = len(text) - len(parts[-1])
    if start > end or not text.startswith(parts[0]) or not text.endswith(parts[-1]):
        return False
    for part in parts[1:-1]:
        found = text.find(part, start, end)
        if found < 0:
            return False
        start = found + len(part)
    return True


def _cidr(block: Any) -> _StringTest:
    if not isinstance(block, str):
        raise invalid("prefix match pattern must be a string")  # AWS names the wrong operator.
    if block.count("/") != 1:
        raise invalid("Malformed CIDR, one '/' required")
    address, bits = block.split("/")
    if not re.fullmatch("[0-9]{1,9}", bits):
        raise invalid("Malformed CIDR, mask bits must be an integer")
    try:
        network = ipaddress.ip_network(block, strict=False)
    except ValueError:
        raise invalid(f"Nonstandard IP address: {address}") from None

    def contains(text: str) -> bool:
        try:
            return len(text) <= _ADDRESS_CHARS_MAX and ipaddress.ip_address(text) in network
        except ValueError:
            return False

    return _StringTest(contains)


def _numeric(terms: Any) -> _Range:
    if not isinstance(terms, list):
        raise invalid("Value of numeric must be an array.")
    if not terms or not isinstance(terms[0], str):
        raise invalid(f"Invalid member in numeric match: {_as_json(terms[0]) if terms else ']'}")
    if terms[0] not in _COMPARISONS:
        raise invalid(f"Unrecognized numeric range operator: {terms[0]}")
    first = _comparison(terms[:2])
    if len(terms) == 2:
        return first
    if terms[0] not in (">", ">="):
        raise invalid("Too many elements in numeric expression")
    if not isinstance(terms[2], str):
        raise invalid(f"Bad value in numeric range: {_as_json(terms[2])}")
    if terms[2] not in ("<", "<="):
        raise invalid(f"Bad numeric range operator: {terms[2]}")
    second = _comparison(terms[2:4])
    if terms[1] >= terms[3]:
        raise invalid("Bottom must be less than top")
    if len(terms) > 4:
        raise invalid("Too many terms in numeric range expression")
    return _Range(first.low, second.high)


def _comparison(terms: list[Any]) -> _Range:
    sign = terms[0]
    if len(terms) < 2 or type(terms[1]) not in (int, float):
        raise invalid(f"Value of {'equals' if sign == '=' else sign} must be numeric")
    bound = rounded(terms[1])
    if sign == "<":
        return _Range(-math.inf, math.nextafter(bound, -math.inf))
    if sign == ">":
        return _Range(math.nextafter(bound, math.inf), math.inf)
    return _Range(-math.inf if sign == "<=" else bound, math.inf if sign == ">=" else bound)


def _as_json(value: Any) -> str:
    """Names an array or an object by its first character, as AWS does."""
    if isinstance(value, list | dict):
        return "[" if isinstance(value, list) else "{"
    return orjson.dumps(value).decode()
