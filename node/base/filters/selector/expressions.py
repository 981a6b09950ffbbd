"""Builds the closures that evaluate a selector. The parsers call one function for each operator.

Conditions follow SQL's three-valued logic, and None stands for both NULL and UNKNOWN.
`converts_strings` is true if the selector begins with `convert_string_expressions:`.

Each closure takes the `Values` of one record.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from node.base.filters.cel import ORDERS
from node.base.filters.java_values import JavaInt, UntypedText
from node.base.filters.selector.equalities import Equality, equalities_of, in_all, in_any
from node.base.filters.selector.like import LikePattern
from node.base.filters.selector.operations import (
    ARITHMETIC,
    TEXT_CHARACTERS_MAX,
    EvaluationFailed,
    are_equal,
    boolean_in,
    compare,
    negate,
)
from node.base.filters.selector.values import Values

Evaluate = Callable[[Values], Any]

_depth_of: Callable[[Expression], int] = operator.attrgetter("depth")
_TEXTS = (str, UntypedText)
_INTEGERS = (JavaInt, int)


class Expression(NamedTuple):
    """Holds a compiled part of a selector, and what the parser must know about it.

    Only a condition has `test`, which is used where UNKNOWN and FALSE need not be told apart. It
    may stop earlier than `evaluate`, and so avoid an operand whose evaluation would fail.
    `depth` counts the closures that call each other. Only an identifier has `name`, and only a
    constant has `value`. A condition is true only for records that satisfy all its `equalities`.
    """

    evaluate: Evaluate
    depth: int = 1
    test: Evaluate | None = None
    name: str | None = None
    is_literal: bool = False
    value: object = None
    equalities: tuple[Equality, ...] = ()


def _depth_above(*operands: Expression) -> int:
    return 1 + max(map(_depth_of, operands))


def _condition(
    evaluate: Evaluate, *operands: Expression, equalities: tuple[Equality, ...] = ()
) -> Expression:
    return Expression(evaluate, _depth_above(*operands), evaluate, equalities=equalities)


def literal(value: object) -> Expression:
    def evaluate(_: Values) -> object:
        return value

    test = evaluate if value is None or isinstance(value, bool) else None
    return Expression(evaluate, test=test, is_literal=True, value=value)


def identifier(name: str) -> Expression:
    return Expression(lambda values: values[name], name=name)


def truth_of(operand: Expression) -> Expression:
    """Turns an identifier into a condition, which is false for any value but a boolean."""
    read = operand.evaluate

    def evaluate(values: Values) -> bool | None:
        value = read(values)
        if type(value) is UntypedText:
            return boolean_in(value) is True
        return None if value is None else value is True

    return _condition(evaluate, operand)


def junction(operands: Sequence[Expression], *, decisive: bool) -> Expression:
    """Returns an OR or an AND. `decisive` is the value that short-circuits it: True for OR."""
    evaluations = [operand.evaluate for operand in operands]
    tests = [operand.test or operand.evaluate for operand in operands]

    def evaluate(values: Values) -> bool | None:
        result: bool | None = not decisive
        for condition in evaluations:
            value: object = condition(values)
            if value is decisive:
                return decisive
            if value is None:
                result = None
        return result

    def test(values: Values) -> bool:
        for condition in tests:
            if (condition(values) is True) is decisive:
                return decisive
        return not decisive

    combine = in_any if decisive else in_all
    required = combine([operand.equalities for operand in operands])
    return Expression(evaluate, _depth_above(*operands), test, equalities=required)


def inverse(operand: Expression) -> Expression:
    read = operand.evaluate

    def evaluate(values: Values) -> bool | None:
        value = read(values)
        return None if value is None else not value

    return _condition(evaluate, operand)


def is_null(operand: Expression) -> Expression:
    read = operand.evaluate
    return _condition(lambda values: read(values) is None, operand)


def equality(left: Expression, right: Expression, converts_strings: bool) -> Expression:
    """As in ActiveMQ, two missing values are equal, and only a missing left one is UNKNOWN."""
    read_left = left.evaluate
    read_right = right.evaluate
    name = left.name
    constant = right.value
    if name is not None and name == right.name:
        return _condition(lambda _: True, left)  # Even a byte array equals itself.
    required = equalities_of(name, constant, converts_strings) or equalities_of(
        right.name, left.value, converts_strings
    )
    alike = _alike_types(constant)
    if name is not None and alike:  # A fast path for `identifier = literal`.

        def with_literal(values: Values) -> bool | None:
            value = values[name]
            if type(value) in alike:
                return bool(value == constant)
            if value is None:
                return None
            return are_equal(value, constant, converts_strings)

        return _condition(with_literal, left, equalities=required)

    def evaluate(values: Values) -> bool | None:
        left_value = read_left(values)
        right_value = read_right(values)
        if left_value is None:
            return True if right_value is None else None
        if _is_long(left_value) and _is_long(right_value):
            # Equal texts share one original, so a repeated comparison need not read them again.
            return values.original(left_value) is values.original(right_value)
        return right_value is not None and are_equal(left_value, right_value, converts_strings)

    return _condition(evaluate, left, right, equalities=required)


def _is_long(operand: Any) -> bool:
    """Returns whether this is a text that only a record can hold."""
    return type(operand) in _TEXTS and len(operand) > TEXT_CHARACTERS_MAX


def _alike_types(constant: object) -> tuple[type, ...]:
    """Returns the types for which Python's `==` with this literal gives the right result."""
    return next((types for types in (_TEXTS, _INTEGERS) if type(constant) in types), ())


def _order_test(
    sign: str, right: Expression, converts_strings: bool
) -> Callable[[Any, Values], bool | None]:
    """Returns a function that compares an evaluated left operand with `right`."""
    holds = ORDERS[sign]
    read_right = right.evaluate

    def test(value: Any, values: Values) -> bool | None:
        if value is None:
            return None
        other = read_right(values)
        if type(value) in _INTEGERS and type(other) is JavaInt:
            return holds(value, other)
        if type(value) is bytes or type(other) is bytes:
            raise EvaluationFailed
        if other is None:
            return None
        order = compare(value, other, converts_strings)
        return order is not None and holds(order, 0)

    return test


def ordering(sign: str, left: Expression, right: Expression, converts_strings: bool) -> Expression:
    read = left.evaluate
    test = _order_test(sign, right, converts_strings)
    return _condition(lambda values: test(read(values), values), left, right)


def between(
    operand: Expression,
    low: Expression,
    high: Expression,
    converts_strings: bool,
    *,
    is_negated: bool,
) -> Expression:
    """Evaluates the operand only once, because nested ranges would otherwise double the work."""
    read = operand.evaluate
    test_low = _order_test("<" if is_negated else ">=", low, converts_strings)
    test_high = _order_test(">" if is_negated else "<=", high, converts_strings)

    def evaluate(values: Values) -> bool | None:
        value = read(values)
        # BETWEEN is an AND, which one False decides. NOT BETWEEN is an OR, which one True decides.
        first = test_low(value, values)
        if first is is_negated:
            return is_negated
        second = test_high(value, values)
        if second is is_negated:
            return is_negated
        return None if first is None else second

    def test_inside(values: Values) -> bool | None:
        value = read(values)
        return test_low(value, values) and test_high(value, values)

    depth = _depth_above(operand, low, high)
    return Expression(evaluate, depth, evaluate if is_negated else test_inside)


def membership(operand: Expression, texts: frozenset[str]) -> Expression:
    read = operand.evaluate

    def evaluate(values: Values) -> bool | None:
        value = read(values)
        return value in texts if type(value) in _TEXTS else None

    required = (Equality(operand.name, tuple(texts)),) if operand.name else ()
    return _condition(evaluate, operand, equalities=required)


def like(operand: Expression, pattern: LikePattern) -> Expression:
    read = operand.evaluate
    matches = pattern.matches

    def evaluate(values: Values) -> bool | None:
        value = read(values)
        return None if value is None else type(value) in _TEXTS and matches(value)

    return _condition(evaluate, operand)


def negative(operand: Expression, times: int) -> Expression:
    read = operand.evaluate

    def evaluate(values: Values) -> object:
        value = read(values)
        for _ in range(times):
            value = negate(value)
        return value

    # A negated constant is computed now, with values that have no identifiers.
    constant = None if operand.value is None else evaluate(Values(lambda _: None))
    return Expression(evaluate, operand.depth + times, value=constant)


def arithmetic(sign: str, left: Expression, right: Expression) -> Expression:
    apply = ARITHMETIC[sign]
    read_left = left.evaluate
    read_right = right.evaluate

    def evaluate(values: Values) -> object:
        left_value = read_left(values)
        if left_value is None:
            return None
        right_value = read_right(values)
        if right_value is None:
            return None
        return apply(left_value, right_value)

    return Expression(evaluate, _depth_above(left, right))
