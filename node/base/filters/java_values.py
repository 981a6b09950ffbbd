"""Represents the Java types of JMS properties, which affect how a selector compares them.

A plain `int` is a long, and a plain `float` is a double. The classes do not check their ranges.
"""

from __future__ import annotations

PropertyValue = bool | int | float | str | bytes | None


class JavaByte(int):
    __slots__ = ()


class JavaShort(int):
    __slots__ = ()


class JavaInt(int):
    __slots__ = ()


class JavaFloat(float):
    __slots__ = ()


class JavaChar(str):
    __slots__ = ()


class UntypedText(str):
    """Holds a text header from another protocol, which a selector may compare as a number."""

    __slots__ = ()
