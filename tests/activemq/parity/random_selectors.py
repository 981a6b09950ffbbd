"""Generates selectors and messages whose values meet often, including at the edges of types."""

from __future__ import annotations

import math
from random import Random

from node.base.filters.java_values import JavaByte, JavaChar, JavaInt, JavaShort, PropertyValue
from node.base.filters.jms_fields import JmsFields
from node.base.filters.selector.numbers import to_float

_WORDS = [
    "",
    "a",
    "ab",
    "abab",
    "A",
    "a_b",
    "a%",
    "a!b",
    "it's",
    "a\nb",
    "a.b",
    "é",
    "😀",
    "\uffee",
]
_NUMERALS = ["1", "2", "+2", "-1", "1.5", " 2 ", "2f", "300", "1e3", "NaN", "0x1p1", "TRUE", "٢"]
_JOINED = ["a1", "a1.5", "atrue", "a1.0E10", "a0.1", "a1.0E-4", "aNaN"]
_TEXTS = _WORDS + _NUMERALS + _JOINED
_FRACTIONS = [0.0, -0.0, 1.0, 2.0, 1.5, -1.0, 0.1, 1e10, 1e-4, 16777216.0, math.inf, math.nan]
_INTEGERS: list[PropertyValue] = [
    *map(JavaByte, (0, 1, 2, -128)),
    *map(JavaShort, (1, 2, 300)),
    *map(JavaInt, (0, 1, 2, 3, -1, 300, 16777217, 2**31 - 1, -(2**31))),
    *(0, 1, 2, -1, 2**31, 2**53 + 1, 2**63 - 1, -(2**63)),
]
_FLOATS: list[PropertyValue] = [*_FRACTIONS, *map(to_float, _FRACTIONS)]
_VALUES: list[PropertyValue] = [*_TEXTS, *_INTEGERS, *_FLOATS, True, False, None, JavaChar("a")]
_PROPERTIES: dict[str, list[PropertyValue]] = {
    "i": _INTEGERS,
    "n": _INTEGERS + _FLOATS,
    "s": list(_TEXTS),
    "type": list(_WORDS),
    "b": [True, False],
    "x": _VALUES,
    "$y_1": _VALUES,
}
_NUMBER_NAMES = ["i", "i", "n", "n", "x", "JMSPriority", "JMSTimestamp", "JMSExpiration"]
_NUMBER_NAMES += ["JMSXGroupSeq", "JMSXDeliveryCount"]
_TEXT_NAMES = ["s", "s", "s", "type", "$y_1", "JMSType", "JMSCorrelationID", "JMSXGroupID"]
_NAMES = [*_PROPERTIES, *_NUMBER_NAMES, *_TEXT_NAMES, "missing", "S", "JMSRedelivered"]
_NUMBER_LITERALS = (
    "0 1 1 2 2 3 4 300 2L 010 0x10 0XfF 1.5 2. .1 1e3 1E-4 0.0 1e999 16777216 16777217 2147483647"
    " 2147483648 9007199254740992.0 9223372036854775807 9223372036854775808 18446744073709551617"
)
_FIXED = [
    "JMSDeliveryMode = 'PERSISTENT'",
    "JMSDeliveryMode = 2",
    "JMSReplyTo = 'queue://r'",
    "JMSReplyTo LIKE 'topic:%'",
    "JMSDestination = 'queue://q'",
    "JMSMessageID = 'ID:host-1-1:1:1:1:1'",
    "raw = raw",
    "raw = 'a'",
    "raw > missing",
    "raw IS NULL",
    "raw LIKE 'a'",
]
_NOISE = "( ) NOT AND OR = <> != < , ' IS NULL IN LIKE ESCAPE BETWEEN - -- /* */ 08 0L 1.5f 0x e ."


def random_message(random: Random) -> JmsFields:
    properties = {
        name: random.choice(values)
        for name, values in _PROPERTIES.items()
        if random.random() < 0.85
    }
    return JmsFields(
        message_id=random.choice([None, "ID:host-1-1:1:1:1:1"]),
        correlation_id=random.choice([None, *_TEXTS]),
        type=random.choice([None, *_WORDS]),
        reply_to=random.choice([None, "r", "topic://r"]),
        destination=random.choice(["queue://q", "topic://q"]),
        group_id=random.choice([None, "a", "1"]),
        group_sequence=random.choice([0, 1, -1]),
        priority=random.randrange(10),
        is_persistent=random.random() < 0.5,
        timestamp_ms=random.choice([0, 2, 2**41]),
        expires_at_ms=random.choice([0, 300, 2**41]),
        properties=properties | random.choice([{}, {"raw": b"a"}]),
    )


class SelectorGenerator:
    """Produces selectors that are mostly valid and mostly well typed."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._pick = random.choice

    def selector(self) -> str:
        words = self._condition(self._random.randrange(4)).split(" ")
        if self._random.random() < 0.1:
            at = self._random.randrange(len(words))
            words[at : at + self._pick([0, 1])] = self._pick([[], [self._pick(_NOISE.split())]])
        space = self._pick([" "] * 12 + ["\t\r\n\f", " /* c */ ", " -- c\n"])
        text = space.join(words)
        return self._pick(["", "", "convert_string_expressions:"]) + text

    def _keyword(self, word: str) -> str:
        return self._pick([word, word, word.lower(), word.title()])

    def _condition(self, depth: int) -> str:
        if depth == 0:
            return self._predicate()
        left, right = self._condition(depth - 1), self._condition(self._random.randrange(depth))
        both, either, negation = map(self._keyword, ("AND", "OR", "NOT"))
        return self._pick(
            [
                f"{left} {both} {right}",
                f"{left} {either} {right}",
                f"( {left} {either} {right} )",
                f"{negation} ( {left} )",
                f"{negation} ( {left} {both} {right} )",
                self._pick([f"NOT {left}", f"({left}) IS NULL", f"({left}) = ({right})"]),
            ]
        )

    def _predicate(self) -> str:
        sign, negation = self._pick(["=", "<>", "<", "<=", ">", ">="]), self._pick(["", "NOT "])
        texts = " , ".join(self._string() for _ in range(self._random.randint(1, 7)))
        pattern = "".join(self._random.choices("aab%%%__!.\\é😀", k=self._random.randrange(5)))
        escape = self._pick(["", "", "", " ESCAPE '!'", " escape '\\'", " ESCAPE '%'"])
        return self._pick(
            [
                f"{self._number(2)} {sign} {self._number(1)}",
                f"{self._number(0)} {sign} {self._number(0)}",
                f"{self._anything()} {sign} {self._anything()}",
                f"{self._pick(_NAMES)} {sign} {self._pick(_NAMES)}",
                f"{self._text()} {self._pick(['=', '<>'])} {self._text()}",
                f"{self._number(1)} {negation}BETWEEN {self._number(0)} AND {self._number(1)}",
                f"{self._pick(_TEXT_NAMES)} {negation}IN ( {texts} )",
                f"{self._text()} {negation}LIKE '{pattern}'{escape}",
                f"{self._anything()} IS {negation}NULL",
                self._pick(["b", "x", "NOT b", "b = TRUE", "false <> x", "TRUE", "NULL", *_FIXED]),
            ]
        )

    def _number(self, depth: int) -> str:
        if depth == 0 or self._random.random() < 0.3:
            atom = self._pick(self._pick([_NUMBER_NAMES, _NUMBER_LITERALS.split()]))
            return self._pick(["", "", "", "", "", "-", "+"]) + atom
        text = f"{self._number(depth - 1)} {self._pick('+-*/%')} {self._number(depth - 1)}"
        return self._pick([text, f"( {text} )"])

    def _string(self) -> str:
        return "'" + self._pick(_TEXTS).replace("'", "''") + "'"

    def _text(self) -> str:
        name = self._pick(_TEXT_NAMES)
        return self._pick([name, name, name, self._string(), f"'a' + {self._pick(_NAMES)}"])

    def _anything(self) -> str:
        constant = self._pick(["TRUE", "FALSE", "NULL"])
        return self._pick(
            [*self._random.sample(_NAMES, 3), self._number(1), self._text(), constant]
        )
