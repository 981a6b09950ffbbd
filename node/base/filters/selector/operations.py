"""Compares and combines two values of a selector. No function here receives None.

The rules are those of ActiveMQ, including its asymmetries. Where it throws an exception, these
functions raise EvaluationFailed.

Python's `int` stands for Java's long and `float` for its double. The narrower types have classes
such as JavaInt. UntypedText is a text header from another protocol, which can also act as a number
or a boolean. `converts_strings` is a selector's option to convert ordinary strings too.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any

from node.base.filters.java_values import (
    JavaByte,
    JavaChar,
    JavaFloat,
    JavaInt,
    JavaShort,
    UntypedText,
)
from node.base.filters.selector import numbers

# Bounds the work for one record. A longer text cannot be searched, ordered or built.
TEXT_CHARACTERS_MAX = 16_384

_PRIMITIVES = (JavaByte, JavaShort, JavaInt, int, JavaFloat, float)  # from the narrowest
_NUMBERS = frozenset({*_PRIMITIVES, numbers.BigInteger})
_TEXTS = (str, UntypedText)
# Maps the types of a left and a right operand to the type in which they are compared. ActiveMQ
# widens a right operand only if it is an int or a long.
_PROMOTIONS: dict[tuple[type, type], type] = {
    (left, right): _PRIMITIVES[max(left_rank, right_rank)]
    for left_rank, left in enumerate(_PRIMITIVES)
    for right_rank, right in enumerate(_PRIMITIVES)
    if left_rank <= right_rank or right in (JavaInt, int)
}
_ENCODED_CHARACTERS = 64  # `_compare_texts` narrows a difference down to this many characters.
_BOOLEANS = {"true": True, "false": False}


class EvaluationFailed(Exception):
    """An operator cannot be applied to a record's values, so the whole selector does not match."""


def compare(left: Any, right: Any, converts_strings: bool) -> int | None:
    """Returns -1, 0 or 1, or None if the types make every comparison false."""
    left_type = type(left)
    right_type = type(right)
    common = _PROMOTIONS.get((left_type, right_type))
    if common is not None:
        return _compare_numbers(left, right, common)
    if left_type in _TEXTS and right_type in _TEXTS:
        return _compare_texts(left, right)
    if left_type is UntypedText or right_type is UntypedText:
        return _compare_untyped(left, right)
    if left_type is right_type:
        return _sign(left, right)
    if left_type is float and right_type is JavaFloat:
        raise EvaluationFailed
    if converts_strings and str in (left_type, right_type):
        return _compare_converted(left, right)
    return None


def are_equal(left: Any, right: Any, converts_strings: bool) -> bool:
    if type(left) in _TEXTS and type(right) in _TEXTS:
        return bool(left == right)
    if type(left) is bytes or type(right) is bytes:
        return False
    return compare(left, right, converts_strings) == 0


def boolean_in(text: str) -> bool | None:
    return _BOOLEANS.get(text.lower()) if len(text) <= len("false") else None


def _sign(left: Any, right: Any) -> int:
    if left < right:
        return -1
    return 1 if left > right else 0


def _compare_texts(left: str, right: str) -> int:
    """Java orders strings by their UTF-16 code units. Encoding is slow, so it is done only around
    the first difference."""
    if max(len(left), len(right)) > TEXT_CHARACTERS_MAX:
        raise EvaluationFailed
    start = 0
    end = min(len(left), len(right))
    while end - start > _ENCODED_CHARACTERS:  # Bisect. The texts are equal before `start`.
        middle = (start + end) // 2
        if left[start:middle] == right[start:middle]:
            start = middle
        else:
            end = middle
    # The slices reach past `end`, so that a text sorts after its own prefix.
    left_units = left[start : end + 2].encode("utf-16-be", "surrogatepass")
    right_units = right[start : end + 2].encode("utf-16-be", "surrogatepass")
    return _sign(left_units, right_units)


def _compare_numbers(left: float, right: float, common: type) -> int:
    if common is float:
        left = float(left)
        right = float(right)
    elif common is JavaFloat:
        left = numbers.to_float(left)
        right = numbers.to_float(right)
    if left < right:
        return -1
    if left > right:
        return 1
    if left == right:
        # Java orders -0.0 before 0.0.
        return 0 if left else _sign(math.copysign(1, left), math.copysign(1, right))
    return _sign(math.isnan(left), math.isnan(right))  # NaN equals itself and exceeds all else


def _compare_untyped(left: Any, right: Any) -> int | None:
    """Reads a text from another protocol as whatever the other operand is."""
    if type(left) is not UntypedText:
        reverse = _compare_untyped(right, left)
        return None if reverse is None else -reverse
    if type(right) is bool:
        truth = boolean_in(left)
        return None if truth is None else _sign(truth, right)
    number = numbers.number_in(left) if type(right) in _NUMBERS else None
    if number is None:
        return None
    return -1 if math.isnan(right) else _sign(number, right)


def _compare_converted(left: Any, right: Any) -> int | None:
    """Converts the operand that is a string to the type of the other."""
    if type(left) is bool:
        raise EvaluationFailed
    if type(right) is bool:
        return _sign(boolean_in(left) is True, right)
    kind = type(right) if type(left) is str else type(left)
    if kind not in _PRIMITIVES:
        return None
    if type(left) is str:
        left = numbers.parse_number(left, kind)
    if type(right) is str:
        right = numbers.parse_number(right, kind)
    return None if left is None or right is None else _compare_numbers(left, right, kind)


def negate(value: Any) -> object:
    """Returns None for a value that is not a number."""
    if type(value) is UntypedText:
        value = numbers.number_in(value)
    kind = type(value)
    if kind is JavaInt:
        return JavaInt(numbers.wrapped(-value, 32))
    # The smallest long is written as the negation of 2**63, which itself is too large for a long.
    if kind is int or (kind is numbers.BigInteger and value == 1 << 63):
        return numbers.wrapped(-value, 64)
    if kind in (JavaByte, JavaShort):
        raise EvaluationFailed
    return kind(-value) if kind in _NUMBERS else None


def _number(value: Any) -> Any:
    if type(value) is UntypedText:
        value = numbers.number_in(value)
    if type(value) not in _NUMBERS:
        raise EvaluationFailed
    return value


def _calculate(apply: Callable[[Any, Any], Any], left: Any, right: Any) -> object:
    """Computes as doubles, longs or ints, whichever is the widest. Integers wrap as in Java."""
    left = _number(left)
    right = _number(right)
    if isinstance(left, float) or isinstance(right, float):
        return apply(float(left), float(right))
    if type(left) is int or type(right) is int:
        return numbers.wrapped(apply(left, right), 64)
    return JavaInt(numbers.wrapped(apply(left, right), 32))


def _add(left: Any, right: Any) -> object:
    """Concatenates if the left operand is a string."""
    if type(left) is str or (type(left) is UntypedText and not _are_summands(left, right)):
        tail = _text(right)
        if len(left) + len(tail) > TEXT_CHARACTERS_MAX:
            raise EvaluationFailed
        return left + tail
    return _calculate(operator.add, left, right)


def _are_summands(left: UntypedText, right: Any) -> bool:
    if type(right) is UntypedText:
        right = numbers.number_in(right)
    return type(right) in _NUMBERS and numbers.number_in(left) is not None


def _text(value: Any) -> str:
    if type(value) is bool:
        return "true" if value else "false"
    if isinstance(value, float):
        return numbers.float_text(value)
    if type(value) in (*_TEXTS, JavaChar, *_NUMBERS):
        return str(value)
    raise EvaluationFailed


def _divide(left: Any, right: Any) -> float:
    """Divides as doubles, even two integers. A divisor of zero gives an infinity or NaN."""
    dividend = float(_number(left))
    divisor = float(_number(right))
    return dividend / divisor if divisor else dividend * math.copysign(math.inf, divisor)


def _remainder(left: Any, right: Any) -> float:
    dividend = float(_number(left))
    divisor = float(_number(right))
    return math.fmod(dividend, divisor) if divisor and math.isfinite(dividend) else math.nan


ARITHMETIC: dict[str, Callable[[Any, Any], object]] = {
    "+": _add,
    "-": partial(_calculate, operator.sub),
    "*": partial(_calculate, operator.mul),
    "/": _divide,
    "%": _remainder,
}
