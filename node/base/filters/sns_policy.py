"""Parses the filter policy of an SNS subscription within AWS's limits, and matches messages."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any

import orjson

from node.base.filters.sns_fields import Field, FilteredMessage
from node.base.filters.sns_operators import (
    OPERATOR_NAMES,
    TOO_COMPLEX,
    InvalidFilterPolicy,
    Operator,
    invalid,
    parse_operators,
)
from node.base.work.steps import Steps, completed

__all__ = ["FilterPolicy", "FilteredMessage", "InvalidFilterPolicy", "PolicyScope"]

POLICY_BYTES_MAX = 256 << 10
KEYS_MAX = 5
COMBINATIONS_MAX = 150
WILDCARD_POINTS_MAX = 100


class PolicyScope(Enum):
    ATTRIBUTES = "MessageAttributes"
    BODY = "MessageBody"


@dataclass(frozen=True, slots=True)
class _Condition:
    """Requires that the field at a path satisfies one of the operators."""

    path: tuple[str, ...]
    operators: tuple[Operator, ...]

    def holds(self, fields: Field) -> Steps[bool]:
        values = yield from fields.find(self.path)
        for operator in self.operators:
            if (yield from operator.accepts(values)):
                return True
        return False


@dataclass(frozen=True, slots=True)
class _Alternatives:
    """Represents a part of a policy with `$or` multiplied out: all conditions of any one
    alternative must hold. `combinations` is AWS's measure of its complexity."""

    conditions: tuple[tuple[_Condition, ...], ...]
    combinations: int

    def __post_init__(self) -> None:
        if any(len(conditions) > KEYS_MAX for conditions in self.conditions):
            raise invalid(f"Filter policy can not have more than {KEYS_MAX} keys")
        _check_combinations(self.combinations)

    def __and__(self, other: _Alternatives) -> _Alternatives:
        _check_combinations(len(self.conditions) * len(other.conditions))
        pairs = tuple(mine + theirs for mine in self.conditions for theirs in other.conditions)
        return _Alternatives(pairs, self.combinations * other.combinations)

    def __or__(self, other: _Alternatives) -> _Alternatives:
        conditions = self.conditions + other.conditions
        return _Alternatives(conditions, self.combinations + other.combinations)


@dataclass(frozen=True, slots=True)
class FilterPolicy:
    scope: PolicyScope
    _alternatives: tuple[tuple[_Condition, ...], ...]  # The policy `{}` has none.

    @staticmethod
    def parse(text: str, scope: PolicyScope) -> FilterPolicy:
        """Raises InvalidFilterPolicy for a policy that AWS would refuse."""
        if len(text.encode(errors="replace")) > POLICY_BYTES_MAX:
            raise invalid("Filter policy is too large")
        try:
            document = orjson.loads(text)
        except orjson.JSONDecodeError:
            raise invalid("failed to parse JSON.") from None
        if not isinstance(document, dict):
            raise invalid("Filter is not an object")
        if not document:
            return FilterPolicy(scope, ())
        return FilterPolicy(scope, _Parser(scope).object(document, (), depth=1).conditions)

    def matches(self, message: FilteredMessage) -> bool:
        """Matches without pauses. Code on the event loop uses `matching`."""
        return completed(self.matching(message))

    def matching(self, message: FilteredMessage) -> Steps[bool]:
        """The policy `{}` matches every message. No other matches one that has no fields."""
        if not self._alternatives:
            return True
        is_on_body = self.scope is PolicyScope.BODY
        fields = yield from (message.body_fields() if is_on_body else message.attribute_fields())
        yield
        if not fields.has_members:
            return False
        for conditions in self._alternatives:
            for condition in conditions:
                if not (yield from condition.holds(fields)):
                    break
            else:
                return True
        return False


class _Parser:
    """Checks each limit as it goes, so that the work for a refused policy is bounded too."""

    def __init__(self, scope: PolicyScope) -> None:
        self._scope = scope
        self._wildcard_points = 0
        self._split_keys: dict[str, list[str]] = {}

    def object(self, members: dict[str, Any], path: tuple[str, ...], depth: int) -> _Alternatives:
        """`depth` counts the enclosing objects, each of which adds at least one combination."""
        _check_combinations(depth)
        if not members:
            raise invalid("Empty objects are not allowed")
        result = _Alternatives(((),), combinations=1)
        for key, value in members.items():
            if key == "$or" and _are_branches(value):
                result &= self._branches(value, path, depth)
            elif isinstance(value, dict):
                result &= self.object(value, (*path, key), depth + 1)
            elif isinstance(value, list):
                result &= self._array(value, (*path, key))
            else:
                raise invalid(f'"{key}" must be an object or an array')
        if path and self._scope is PolicyScope.ATTRIBUTES:
            text = "Filter policy scope MessageAttributes does not support nested filter policy"
            raise InvalidFilterPolicy(text)
        return result

    def _branches(self, branches: list[Any], path: tuple[str, ...], depth: int) -> _Alternatives:
        result = _Alternatives((), combinations=0)
        for branch in branches:
            result |= self.object(branch, path, depth + 1)
        return result

    def _array(self, array: list[Any], path: tuple[str, ...]) -> _Alternatives:
        if not array:
            raise invalid("Empty arrays are not allowed")
        combinations = len(array) * len(path)
        _check_combinations(combinations)
        operators = parse_operators(array)
        if any(operator.wildcards for operator in operators):
            self._wildcard_points += len(array) * sum(operator.points for operator in operators)
        if self._wildcard_points > WILDCARD_POINTS_MAX:
            raise InvalidFilterPolicy(TOO_COMPLEX)
        words = [word for key in path for word in self._words(key)]
        _check_combinations(len(words))
        return _Alternatives(((_Condition(tuple(words), operators),),), combinations)

    def _words(self, key: str) -> list[str]:
        """Splits each key once, so that the conditions below a long key share its words."""
        if key not in self._split_keys:
            _check_combinations(key.count("."))
            self._split_keys[key] = key.split(".")
        return self._split_keys[key]


def _are_branches(value: Any) -> bool:
    """Returns whether `$or` with this value is the operator, and not the name of a field."""
    if not isinstance(value, list) or len(value) < 2:
        return False
    return all(
        isinstance(branch, dict) and branch.keys().isdisjoint(OPERATOR_NAMES)
        for branch in value[: COMBINATIONS_MAX + 1]  # More would be refused in either case.
    )


def _check_combinations(count: int) -> None:
    if count > COMBINATIONS_MAX:
        raise InvalidFilterPolicy(TOO_COMPLEX)
