"""Checks that an index of fingerprints can never hide a value that a selector finds equal."""

import math

import pytest

from node.base.filters.java_values import (
    JavaByte,
    JavaChar,
    JavaFloat,
    JavaInt,
    JavaShort,
    UntypedText,
)
from node.base.filters.selector import compile_selector
from node.base.filters.selector.equalities import fingerprint
from node.base.filters.selector.numbers import to_float

INTEGERS = [0, 1, -1, 5, -5, 2**24, 2**24 + 1, 2**53, 2**53 + 1, 10**18, 2**63 - 1, -(2**63)]
DOUBLES = [-0.0, 0.1, 5.0, -5.5, 1e18, 1e30, 2.0**53, 2.0**63, math.inf, math.nan]
TEXTS = [
    *map(str, (*INTEGERS, *DOUBLES, -(2**63) - 1, 2**63)),
    *(
        "",
        "x",
        "true",
        "FALSE",
        "+5",
        "005",
        " 5 ",
        "5f",
        "5e0",
        "0x5p0",
        "-0X.Ap3D\n",
        ".5E+1",
        "\u0665",
        "1e400",
    ),
    *("NaN", "Infinity", "0.10000000149011612", "16777217.0", "\ud800"),
]
VALUES = [
    *(None, True, False, b"5", JavaChar("5"), JavaByte(5), JavaShort(-5)),
    *(JavaInt(one) for one in INTEGERS if abs(one) < 2**31),
    *INTEGERS,
    *(kind(one) for one in (*INTEGERS, *DOUBLES) for kind in (float, to_float)),
    *(kind(one) for one in TEXTS for kind in (str, UntypedText)),
    JavaFloat(0.5),
]
LITERALS = [
    *(f"'{text}'" for text in TEXTS),
    *map(str, (*INTEGERS, *DOUBLES[:-2], 2**63)),
    *("TRUE", "FALSE", "--5", "0x5", "1e400"),
]


@pytest.mark.parametrize("prefix", ["", "convert_string_expressions:"])
def test_every_value_that_matches_has_a_fingerprint_of_the_equality(prefix):
    fingerprints, matches = list(map(fingerprint, VALUES)), 0
    for literal in LITERALS:
        forms = ["a = {}", "{} = a", *["a IN ('y', {})"] * literal.startswith("'")]
        for form in forms:
            selector = compile_selector(prefix + form.format(literal))
            for equality in selector.equalities:
                wanted = equality.fingerprints()
                for value, one in zip(VALUES, fingerprints, strict=True):
                    if selector.matches({"a": value}.get):
                        assert one in wanted, (selector.text, type(value), value)
                        matches += 1
    assert matches > len(LITERALS)


@pytest.mark.parametrize(
    ("text", "required"),
    [
        ("a = 'x'", {"a": {"x"}}),
        ("-5 = a AND b > 1 AND (c IN ('x', 'y') AND d)", {"a": {-5}, "c": {"x", "y"}}),
        ("(a = 1 AND b = 2) OR a = 3.5", {"a": {1, 3.5}}),
        ("a = 1 OR b = 1", {}),
        ("a = 1 OR a IS NULL", {}),
        ("a <> 1 AND NOT (b = 1) AND c NOT IN ('x') AND (d = 1) = FALSE", {}),
        ("a = b AND c + 1 = 2 AND d = FALSE AND JMSXDeliveryCount = 1", {}),
    ],
)
def test_only_what_every_match_satisfies_is_required(text, required):
    assert {one.name: set(one.constants) for one in compile_selector(text).equalities} == required


@pytest.mark.parametrize("first", [1, 2**62, 10**25])
def test_consecutive_ids_have_different_fingerprints(first):
    assert len({fingerprint(str(first + n)) for n in range(1_000)}) == 1_000
