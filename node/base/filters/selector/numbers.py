"""Converts numbers to other types, to text and from text, as Java does."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from functools import lru_cache
from struct import Struct

from node.base.filters.java_values import JavaByte, JavaFloat, JavaInt, JavaShort

NUMBER_CHARACTERS_MAX = 100

_FLOAT = Struct(">f")
_INTEGER_BITS: dict[type, int] = {JavaByte: 8, JavaShort: 16, JavaInt: 32, int: 64}
_INTEGER = re.compile(r"[+-]?\d+")
_DECIMAL = re.compile(r"([+-]?(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d++)?)[fFdD]?", re.ASCII)
_HEXADECIMAL = re.compile(
    r"([+-]?0x(?:[\da-f]++\.?[\da-f]*+|\.[\da-f]++)p[+-]?\d++)[fd]?", re.ASCII | re.IGNORECASE
)
_NOT_FINITE = re.compile(r"([+-]?(?:NaN|Infinity))")
_BLANKS = "".join(map(chr, range(33)))  # What Java's String.trim removes.


class BigInteger(int):
    """Holds a literal that is too large for a long. The smallest long is the negation of one."""

    __slots__ = ()


def wrapped(value: int, bits: int) -> int:
    """Returns the value after overflow in two's complement."""
    half = 1 << bits - 1
    return (value + half) % (2 * half) - half


def to_float(value: float) -> JavaFloat:
    """Rounds to 32 bits."""
    if isinstance(value, int) and abs(value) > 1 << 53 and value & 0xFFF:
        # Rounding to a double first must not turn a near tie into an exact one.
        value = value & ~0xFFF | 0x800
    try:
        return JavaFloat(_FLOAT.unpack(_FLOAT.pack(value))[0])
    except OverflowError:
        return JavaFloat(math.copysign(math.inf, value))


def parse_number(text: str, kind: type) -> int | float | None:
    """Returns the text as a number of this Java type, or None if it is not one."""
    if len(text) > NUMBER_CHARACTERS_MAX:
        return None
    if (bits := _INTEGER_BITS.get(kind)) is not None:
        if _INTEGER.fullmatch(text) is None:
            return None
        integer = int(text)
        return integer if integer == wrapped(integer, bits) else None
    text = text.strip(_BLANKS)
    if found := _DECIMAL.fullmatch(text) or _NOT_FINITE.fullmatch(text):
        value = float(found[1])
    elif found := _HEXADECIMAL.fullmatch(text):
        try:
            value = float.fromhex(found[1])
        except OverflowError:
            value = -math.inf if text.startswith("-") else math.inf
    else:
        return None
    return to_float(value) if kind is JavaFloat else value


def number_in(text: str) -> int | float | None:
    """Returns the long or double that a text of unknown type spells in decimal, or None."""
    if (integer := parse_number(text, int)) is not None:
        return integer
    found = _DECIMAL.fullmatch(text) if len(text) <= NUMBER_CHARACTERS_MAX else None
    return float(text) if found and found[1] == text else None


def float_text(value: float) -> str:
    """Returns the shortest text that identifies a float or a double, in Java's notation."""
    if not math.isfinite(value):
        if math.isnan(value):
            return "NaN"
        return "Infinity" if value > 0 else "-Infinity"
    shortest = float.__repr__(value)
    if type(value) is JavaFloat:
        shortest = _shortened(shortest)
    if value == 0 or 1e-3 <= abs(value) < 1e7:
        return repr(float(shortest))
    number = Decimal(shortest)
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    sign = "-" if value < 0 else ""
    return f"{sign}{digits[0]}.{digits[1:] or 0}E{number.adjusted()}"


@lru_cache(maxsize=256)
def _shortened(text: str) -> str:
    """Returns the shortest text that rounds to the same 32 bits."""
    value = float(text)
    candidates = (f"{value:.{digits}e}" for digits in range(1, 9))
    return next((one for one in candidates if to_float(float(one)) == value), text)
