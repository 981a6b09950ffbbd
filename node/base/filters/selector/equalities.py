"""Describes the equalities that a selector requires, in a form that an index can look up.

`region = 'eu' AND amount > 5` requires that `region` equals 'eu'. An index of records by the
fingerprint (a 32-bit hash) of their `region` therefore finds all candidates without a scan.

Values that a selector can find equal have the same fingerprint. The reverse does not hold, so the
selector itself must still judge the records that an index finds.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import NamedTuple
from zlib import crc32

from node.base.filters.java_values import JavaFloat, JavaInt
from node.base.filters.selector.numbers import NUMBER_CHARACTERS_MAX, parse_number, to_float

# These identifiers change between the deliveries of a record, so they cannot be indexed.
_CHANGING = ("JMSXDeliveryCount", "JMSRedelivered")
_EXACT_DOUBLE_MAX = 1 << 53
_LONG_MAX = 1 << 63
# Rules out most non-numeric texts much faster than parsing them would.
_MAYBE_FINITE = re.compile(
    r"[\0- ]*+[+-]?+(?:0[xX].*|[\d.]++(?:[eE][+-]?+\d++)?+[fFdD]?+[\0- ]*+)", re.S
)

Constant = str | int | float


class Equality(NamedTuple):
    """States that a record matches only if an identifier equals one of the constants."""

    name: str
    constants: tuple[Constant, ...]
    converts_strings: bool = False

    def fingerprints(self) -> frozenset[int]:
        """Returns the fingerprints of all values that satisfy the equality."""
        return frozenset(
            fingerprint(value)
            for constant in self.constants
            for value in self._equivalents(constant)
        )

    def _equivalents(self, constant: Constant) -> Iterator[object]:
        """Yields the constant in each type to which a comparison may convert it."""
        yield constant
        if not isinstance(constant, str):
            yield float(constant)
            yield to_float(constant)
        elif self.converts_strings:
            yield True
            for kind in (int, float, JavaFloat):
                if (number := parse_number(constant, kind)) is not None:
                    yield number


def equalities_of(name: str | None, constant: object, converts: bool) -> tuple[Equality, ...]:
    """Returns what `name = constant` requires, or nothing if an index cannot look it up."""
    if name is None or name in _CHANGING or not isinstance(constant, Constant):
        return ()
    is_exact = type(constant) is float and abs(constant) < _EXACT_DOUBLE_MAX
    if is_exact or type(constant) in (str, JavaInt, int):
        return (Equality(name, (constant,), converts),)
    return ()  # Many longs equal a large double, and most texts convert to FALSE.


def in_all(operands: list[tuple[Equality, ...]]) -> tuple[Equality, ...]:
    """Returns what an AND requires, with one equality for each identifier."""
    return tuple({equality.name: equality for operand in operands for equality in operand}.values())


def in_any(operands: list[tuple[Equality, ...]]) -> tuple[Equality, ...]:
    """Returns what an OR requires of the identifiers that each of its operands restricts."""
    if not all(operands):
        return ()
    by_name: dict[str, list[Equality]] = {}
    for operand in operands:
        for equality in operand:
            by_name.setdefault(equality.name, []).append(equality)
    return tuple(
        Equality(
            name,
            tuple(constant for equality in alternatives for constant in equality.constants),
            any(equality.converts_strings for equality in alternatives),
        )
        for name, alternatives in by_name.items()
        if len(alternatives) == len(operands)
    )


def fingerprint(value: object) -> int:
    """Returns 32 bits. A text that spells a number has the fingerprint of that number."""
    if isinstance(value, str):
        number = None
        if _MAYBE_FINITE.fullmatch(value[:NUMBER_CHARACTERS_MAX]):
            number = parse_number(value, int)
            number = parse_number(value, float) if number is None else number
        # Long decimal ids would otherwise be rounded to the same double.
        if number is None or not abs(number) <= _LONG_MAX:
            return crc32(value.encode(errors="surrogatepass"))
        value = number
    if isinstance(value, bool):
        return 1
    if not isinstance(value, int | float):
        return 0
    is_whole = math.isfinite(value) and value == int(value)
    return crc32(b"%d" % value if is_whole else b"%r" % float(value))
