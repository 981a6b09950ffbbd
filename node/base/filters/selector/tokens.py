"""Splits a selector into tokens, and decodes its literals."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from node.base.filters.cel import FilterError
from node.base.filters.java_values import JavaInt
from node.base.filters.selector.numbers import NUMBER_CHARACTERS_MAX, BigInteger, wrapped

_KEYWORDS = frozenset(
    {"NOT", "AND", "OR", "BETWEEN", "LIKE", "ESCAPE", "IN", "IS"}
    | {"TRUE", "FALSE", "NULL", "XPATH", "XQUERY"}
)
# Two hyphens begin a comment only if a line break follows somewhere.
_PATTERN = r"""
    (?P<space>[ \t\n\r\f]++ | --[^\n\r]*+[\n\r] | /\*.*?\*/)
  | (?P<text>'(?:[^']|'')*')
  | (?P<quoted>"(?:[^"]|"")+")
  | (?P<double>(?:\d++\.\d*+|\.\d++)(?:e[+-]?\d++)? | \d++e[+-]?\d++)
  | (?P<integer>0x[\da-f]++ | [1-9]\d*+l? | 0[0-7]*+)
  | (?P<name>[a-z_$][\w$HYPHEN]*+)
  | (?P<sign><> | [<>]=? | /(?!\*) | [=+\-*%(),])
"""
_FLAGS = re.VERBOSE | re.ASCII | re.IGNORECASE | re.DOTALL
_TOKEN = re.compile(_PATTERN.replace("HYPHEN", ""), _FLAGS)
_HYPHENATED_TOKEN = re.compile(_PATTERN.replace("HYPHEN", r"\-"), _FLAGS)
_PROBLEMS = {
    "'": "the string does not end",
    '"': "the quoted identifier is empty or does not end",
    "/": "the comment does not end",
    "!": "unexpected '!'; write <> or NOT",
}


class SelectorError(FilterError):
    """Reports an invalid selector. `position` is that of the offending character, from 1."""


class Token(NamedTuple):
    """`kind` is a keyword in upper case, a sign, or one of `_PATTERN`'s other groups, or `end`."""

    kind: str
    text: str
    position: int


def tokens_of(text: str, start: int, *, allows_hyphens: bool) -> Iterator[Token]:
    """Yields the tokens from index `start`, and then an `end` token. Raises SelectorError."""
    pattern = _HYPHENATED_TOKEN if allows_hyphens else _TOKEN
    last_break = max(text.rfind("\n"), text.rfind("\r"))
    while start < len(text):
        # Otherwise each pair of hyphens would search the rest of the text for a line break.
        is_minus = start > last_break and text[start] == "-"
        found = pattern.match(text, start, start + 1 if is_minus else len(text))
        if found is None:
            problem = _PROBLEMS.get(text[start], f"unexpected {text[start]!r}")
            raise SelectorError(start + 1, problem)
        kind = found.lastgroup or ""
        word = found[0]
        if kind == "sign" or (kind == "name" and word.upper() in _KEYWORDS):
            kind = word.upper()
        if kind != "space":
            yield Token(kind, word, start + 1)
        start = found.end()
    yield Token("end", "", len(text) + 1)


def unquoted(token: Token) -> str:
    quote = token.text[0]
    return token.text[1:-1].replace(quote * 2, quote)


def number_of(token: Token) -> int | float:
    """Returns an integer as a Java int if it fits, even with the suffix L. Raises SelectorError."""
    text = token.text.lower()
    if len(text) > NUMBER_CHARACTERS_MAX:
        problem = f"a number may have at most {NUMBER_CHARACTERS_MAX} characters"
        raise SelectorError(token.position, problem)
    if token.kind == "double":
        return float(text)
    if text.startswith("0x"):
        base = 16
    elif text.startswith("0"):
        base = 8
    else:
        base = 10
    value = int(text.removesuffix("l"), base)
    as_long = wrapped(value, 64)
    if value != as_long and base != 10:
        raise SelectorError(token.position, f"{token.text} does not fit in 64 bits")
    if as_long == wrapped(as_long, 32):
        return JavaInt(as_long)
    return value if value == as_long else BigInteger(value)
