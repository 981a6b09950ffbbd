"""Tests the selector language. tests/activemq/parity compares it with ActiveMQ at random."""

from __future__ import annotations

import math
import re
from itertools import product

import pytest

from node.base.filters.java_values import JavaByte, JavaChar, JavaInt, UntypedText
from node.base.filters.selector import SELECTOR_BYTES_MAX, SelectorError, compile_selector
from node.base.filters.selector.like import LikePattern
from node.base.filters.selector.numbers import to_float
from node.base.filters.selector.operations import TEXT_CHARACTERS_MAX
from node.base.filters.selector.parser import DEPTH_MAX, NESTING_MAX

VALUES: dict[str, object] = {
    "i": JavaInt(7),
    "big": 2**63 - 1,
    "tiny": JavaByte(7),
    "f": to_float(0.1),
    "nan": math.nan,
    "s": "it's",
    "digits": "42",
    "yes": True,
    "c": JavaChar("c"),
    "raw": b"a",
    "content-type": "a/b",
    "count": UntypedText("42"),
    "price": UntypedText("9.5"),
    "flag": UntypedText("True"),
    "word": UntypedText("abc"),
    "huge": "a" * (TEXT_CHARACTERS_MAX + 1),
}


def outcome(condition: str, prefix: str = "") -> str:
    forms = {"true": "{}", "false": "NOT ({})", "unknown": "({}) IS NULL"}
    for name, form in forms.items():
        if compile_selector(prefix + form.format(condition)).matches(VALUES.get):
            return name
    return "fails"


CASES = {
    "true": [
        *("i = 7", "i = 7.0", "i = 007", "i = 0x7", "i = 7L", "i <> 8", "tiny = 7", "i >= .7e1"),
        *("1 + 2 * 3 = i", "(1 + 2) * 3 = 9", "i / 2 = 3.5", "-i % 4 = -3", "i--1 = 8"),
        *("2147483647 + 1 < 0", "big + 1 = -9223372036854775808", "i / 0 > big", "nan > 1e999"),
        *("-0.0 < 0.0", "f > 0.1", "'a' + f + i + yes + 1e7 = 'a0.17true1.0E7'"),
        *("s = 'it''s'", "digits < s", "s IN ('a', 'it''s')", "s not in ('a')", "s LIKE 'i_%s'"),
        *("i BETWEEN 7 AND 7", "i NOT BETWEEN 8 AND gone", "gone IS NULL", "i IS NOT NULL"),
        *("yes", "yes = TRUE", "gone OR yes", "yes OR yes AND FALSE", "gone = lost", "raw = raw"),
        *("i /* a */ = -- b\n 7", "\"content-type\" = 'a/b'", "huge LIKE 'a%a'", "huge <> 'a'"),
        *("count = 42", "count = '42'", "count > 9.5", "10 > price", "price * 2 = 19", "flag"),
        *(
            "count + price = 51.5",
            "-count < 0",
            "word + 1 = 'abc1'",
            "flag = TRUE",
            "count < price",
        ),
    ],
    "false": [
        *("digits = 42", "digits > 1", "yes = 1", "c = 'c'", "i LIKE '7'", "s", "raw = 'a'"),
        *("gone AND FALSE", "i = gone", "7 = tiny", "f = 0.1", "NOT i = 8", "word > 1", "word"),
    ],
    "unknown": [
        *("gone = 1", "gone <> 1", "i < gone", "gone + 1 > 0", "gone LIKE '%'", "gone IN ('a')"),
        *("i IN ('7')", "gone", "NULL", "gone AND yes", "gone OR FALSE", "I = 7", "-s = 1"),
        "i BETWEEN 1 AND gone",
    ],
    "fails": [
        *("s * 2 = 1", "i + s = 1", "s - 1 = 0 OR TRUE", "raw > 1", "-tiny = -7", "0.1 < f"),
        *("word * 2 = 1", "huge LIKE '%a%'", "huge + 'a' = s", "huge < s"),
    ],
}


@pytest.mark.parametrize("expected", CASES)
def test_conditions_have_three_values_or_fail(expected: str) -> None:
    outcomes = {condition: outcome(condition) for condition in CASES[expected]}
    assert outcomes == dict.fromkeys(CASES[expected], expected)


def test_prefixes_convert_strings_and_allow_hyphens() -> None:
    converting, hyphenated = "convert_string_expressions:", "hyphenated_props:"
    assert outcome("digits = 42 AND 41.5 < digits AND 'TRUE' = yes", converting) == "true"
    assert outcome("s = 42 OR '1.5' = 1 + 0", converting) == "false"
    assert outcome("content-type = 'a/b'") == "unknown"
    assert outcome("content-type = 'a/b' AND digits - 0 IS NULL", hyphenated) == "fails"
    assert outcome("content-type = 'a/b' AND digits = 42", hyphenated + converting) == "true"


def test_like_agrees_with_a_regular_expression_on_all_short_inputs() -> None:
    texts = ["".join(one) for size in range(5) for one in product("a\n", repeat=size)]
    for pattern in ("".join(one) for size in range(6) for one in product("a\n%_", repeat=size)):
        regex = re.compile(pattern.replace("_", ".").replace("%", ".*"), re.DOTALL)
        matches = LikePattern(pattern, None).matches
        assert list(filter(matches, texts)) == list(filter(regex.fullmatch, texts)), pattern


def test_escape_applies_only_to_wildcards_and_itself() -> None:
    pattern = LikePattern("!%!_!!!a.!", "!")
    assert pattern.matches("%_!!a.!")
    assert not any(map(pattern.matches, ["x_!!a.!", "%x!!a.!", "%_!a.!", "%_!!ax!"]))


def test_a_pattern_that_would_backtrack_for_years_is_decided() -> None:
    selector = compile_selector(f"s LIKE '{'%a' * 1_000}%b%'")
    assert not selector.matches(lambda _: "a" * TEXT_CHARACTERS_MAX)
    assert selector.matches(lambda _: "a" * 1_000 + "b")


def test_nested_ranges_and_long_alternatives_read_a_value_once() -> None:
    nested = "a"
    for _ in range(20):
        nested = f"-({nested} BETWEEN 1 AND 2)"
    for text in (f"{nested} IS NULL", " OR ".join(f"a = {n}" for n in range(500, 0, -1))):
        reads: list[str] = []
        assert compile_selector(text).matches(lambda name, reads=reads: reads.append(name) or 1)
        assert reads == ["a"]


def test_identifiers_are_looked_up_without_their_quotes() -> None:
    values = {"a": 1, "b": 2, 'c"d': 3}
    assert compile_selector('a = b OR "c""d" > a').matches(values.get)


@pytest.mark.parametrize(
    ("text", "position", "problem"),
    [
        (" ", 2, "found the end"),
        ("a = 1 b", 7, "expected an operator or the end, found b"),
        ("a != 1", 3, "write <>"),
        ("a = 'b", 5, "string does not end"),
        ("a /* b", 3, "comment does not end"),
        ("(a = 1", 7, "expected )"),
        ("a + 1", 1, "expected a condition"),
        ("a AND 'b'", 7, "expected a condition"),
        ("a = NULL", 3, "write IS NULL"),
        ("TRUE = 1", 6, "boolean cannot be compared"),
        ("a > 'b'", 3, "string literal"),
        ("NOT a > 1", 7, "write NOT (...)"),
        ("a IN (1)", 7, "a string in single quotes"),
        ("'a' IN ('a')", 5, "identifier on its left"),
        ("a LIKE 'b' ESCAPE ''", 19, "exactly one character"),
        ("a = 0x8000000000000000", 5, "64 bits"),
        ("XPATH '//a'", 1, "XPATH is not supported"),
        ("xquery 'a'", 1, "XQUERY is not supported"),
        ("REGEX('a', b)", 1, "functions are not supported: REGEX"),
        pytest.param("a = " + "1" * 101, 5, "at most 100 characters", id="long number"),
        pytest.param(f"a LIKE '%{'_' * 1_001}%'", 3, "at most 1000 characters", id="slow pattern"),
    ],
)
def test_an_invalid_selector_is_refused_at_its_position(
    text: str, position: int, problem: str
) -> None:
    with pytest.raises(SelectorError, match=re.escape(problem)) as raised:
        compile_selector(text)
    assert raised.value.position == position


def test_the_limits_are_exact() -> None:
    def selectors(excess: int) -> dict[str, str]:
        nesting = NESTING_MAX + excess
        return {
            "nested": "(" * nesting + "i = 7" + ")" * nesting,
            "operators": "i" + " + 0" * (DEPTH_MAX - 2 + excess) + " = 7",
            "bytes": "s <> 'é'".ljust(SELECTOR_BYTES_MAX - 1 + excess),
        }

    assert all(compile_selector(text).matches(VALUES.get) for text in selectors(0).values())
    for problem, text in selectors(1).items():
        with pytest.raises(SelectorError, match=problem):
            compile_selector(text)
