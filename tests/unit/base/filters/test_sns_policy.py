"""SNS filter policies: every operator, AWS's limits and error texts, and the size of a step."""

import json
import sys

import orjson
import pytest

from node.base.filters.json_body import DOCUMENT_BYTES_MAX
from node.base.filters.sns_policy import (
    FilteredMessage,
    FilterPolicy,
    InvalidFilterPolicy,
    PolicyScope,
)


def parse(policy, scope=PolicyScope.BODY):
    return FilterPolicy.parse(json.dumps(policy), scope)


def in_body(policy, body):
    return parse(policy).matches(FilteredMessage({}, json.dumps(body)))


def in_attributes(policy, **attributes):
    return parse(policy, PolicyScope.ATTRIBUTES).matches(FilteredMessage(attributes, "{}"))


def as_attribute(value):
    if isinstance(value, str):
        return "String", value
    if type(value) in (int, float):
        return "Number", str(value)
    return "String.Array", json.dumps(value if isinstance(value, list) else [value])


def refusal(policy, scope=PolicyScope.BODY):
    with pytest.raises(InvalidFilterPolicy) as raised:
        parse(policy, scope)
    return str(raised.value).removeprefix("FilterPolicy: ")


def words(count):
    return [f"w{number}" for number in range(count)]


@pytest.mark.parametrize(
    ("operators", "accepted", "rejected"),
    [
        (["red", "blue"], ["red", ["green", "blue"]], ["Red", "re", ["green"], []]),
        ([1, 2.5], [1, 1.0, 2.500001, [0, 2.5]], ["1", True, 2.50001]),
        ([True, None], [True, None], [1, "true", False, "null"]),
        ([{"prefix": "ab"}], ["ab", "abc", ["x", "abc"]], ["a", "cab", 1]),
        ([{"suffix": ".png"}], ["a.png"], ["a.PNG", "a.png.gz"]),
        ([{"equals-ignore-case": "Été"}], ["éTÉ", "été"], ["ete", "étés"]),
        ([{"wildcard": "a*b*ba"}], ["abba", "a-b-ba", "a\nbba"], ["aba", "abbab", "babba"]),
        ([{"wildcard": "ab*ba"}], ["abba"], ["aba"]),
        ([{"wildcard": r"\**.\\"}], ["*x.\\"], ["x.\\", "*xy\\"]),
        ([{"wildcard": "plain"}], ["plain"], ["plainly"]),
        ([{"anything-but": "red"}], ["blue", 1, ["red", "blue"]], ["red", ["red"], []]),
        ([{"anything-but": [1, "a"]}], [2, "1", True], [1, 1.0, "a", [1, "a"]]),
        ([{"anything-but": {"prefix": "a"}}], ["ba", ["ab", "b"], 1], ["ab", ["ab", "a"], []]),
        ([{"anything-but": {"suffix": "a"}}], ["ab"], ["ba"]),
        ([{"anything-but": {"wildcard": "*b*"}}], ["ac"], ["abc"]),
        ([{"anything-but": {"equals-ignore-case": "a"}}], ["b"], ["A"]),
        ([{"numeric": ["=", 301.5]}], [3.015e2], [301, "301.5"]),
        ([{"numeric": ["<", 0]}], [-0.00001, [5, -5]], [0, -0.000001, False]),
        ([{"numeric": [">=", 1]}], [1, 1e300], [0.99999, True]),
        ([{"numeric": [">", 0, "<=", 150]}], [0.00001, 150], [0, 150.00001, [-1, 151]]),
        ([{"cidr": "10.0.0.9/24"}], ["10.0.0.0", "10.0.0.255"], ["10.0.1.0", "::1", "10", 10]),
        ([{"cidr": "2001:db8::/32"}], ["2001:DB8::1"], ["2001:db9::", "10.0.0.1"]),
        ([{"exists": True}], ["a", 0, False, [None, "a"]], [[], None, [""]]),
        ([{"exists": False}], [[]], ["a", 0]),
        (["a", {"prefix": "b"}, {"numeric": [">", 1]}], ["a", "bc", 2], ["ab", 1]),
    ],
)
def test_an_operator_works_alike_on_attributes_and_on_the_body(operators, accepted, rejected):
    policy = {"key": operators}
    for expected, values in ((True, accepted), (False, rejected)):
        for value in values:
            assert in_body(policy, {"key": value, "other": 1}) is expected, value
            found = in_attributes(policy, key=as_attribute(value), other=("Number", "1"))
            assert found is expected, value


def test_every_key_must_match_and_one_branch_of_each_or():
    policy = {"a": [1], "$or": [{"b": [1]}, {"c": [1], "$or": [{"d": [1]}, {"e": {"f": [1]}}]}]}
    assert in_body(policy, {"a": 1, "b": 1})
    assert in_body(policy, {"a": 1, "c": 1, "e": {"f": 1}})
    assert not in_body(policy, {"a": 1, "c": 1})
    assert not in_body(policy, {"b": 1, "c": 1, "d": 1})


def test_or_with_operators_is_the_name_of_a_field():
    assert in_body({"$or": [{"prefix": "a"}, {"suffix": "z"}]}, {"$or": "abc"})


def test_nested_keys_pass_through_arrays_and_equal_dotted_keys():
    body = {"a": [{"b": [[{"c": 1}]]}, {"b.d": 2}]}
    assert in_body({"a": {"b": {"c": [1], "d": [2]}}}, body)
    assert in_body({"a.b.c": [1]}, body)
    assert not in_body({"a": {"c": [1]}}, body)
    assert not in_body({"a": [{"exists": True}]}, body)
    assert in_body({"x": {"y": [{"exists": False}]}}, body)


@pytest.mark.parametrize(
    "body",
    ["", "{}", "[1]", "{", b"\xff", "[" * 5000, json.dumps({"b": "x" * DOCUMENT_BYTES_MAX})],
    ids=range(7),
)
def test_only_the_empty_policy_matches_a_message_without_fields(body):
    message = FilteredMessage({}, body)
    for scope in PolicyScope:
        assert parse({}, scope).matches(message)
        assert not parse({"a": [{"exists": False}]}, scope).matches(message)


def test_attributes_have_the_type_before_their_label_and_unreadable_ones_are_ignored():
    assert in_attributes({"a": [1], "b": ["1"]}, a=("Number.int", "1"), b=("String.id", "1"))
    for unreadable in (("Binary", b"a"), ("Number", "NaN"), ("Number", "a"), ("String.Array", "[")):
        assert in_attributes({"a": [{"exists": False}]}, a=unreadable, b=("String", "b"))


def test_the_body_is_parsed_once_for_all_policies(monkeypatch):
    policies = [parse({"a": [number]}) for number in range(3)]
    parsed = []
    monkeypatch.setattr(orjson, "loads", lambda text: parsed.append(text) or json.loads(text))
    message = FilteredMessage({}, '{"a": 1}')
    assert [policy.matches(message) for policy in policies] == [False, True, False]
    assert len(parsed) == 1


@pytest.mark.parametrize(
    ("operator", "reason"),
    [
        (["a"], "Match value must be String, number, true, false, or null"),
        ({}, "Match expression name not found"),
        ({"near": 1}, "Unrecognized match type near"),
        ({"prefix": "a", "suffix": "b"}, "Only one key allowed in match expression"),
        ({"suffix": 1}, "suffix match pattern must be a string"),
        ({"exists": "no"}, "exists match pattern must be either true or false."),
        ({"anything-but": []}, "Empty arrays are not allowed"),
        ({"anything-but": [{}]}, "Match value must be String, number, true, false, or null"),
        ({"anything-but": {"exists": True}}, "Unsupported anything-but pattern: exists"),
        ({"anything-but": {"prefix": False}}, "prefix match pattern must be a string"),
        ({"wildcard": "a**"}, "Consecutive wildcard characters at pos 1"),
        ({"wildcard": "a\\b"}, "Invalid escape character at pos 1"),
        ({"wildcard": "*a*b*c*"}, "Filter policy is too complex"),
        ({"cidr": "10.0.0.1"}, "Malformed CIDR, one '/' required"),
        ({"cidr": "10.0.0.1/x"}, "Malformed CIDR, mask bits must be an integer"),
        ({"cidr": "ten/8"}, "Nonstandard IP address: ten"),
        ({"numeric": 1}, "Value of numeric must be an array."),
        ({"numeric": []}, "Invalid member in numeric match: ]"),
        ({"numeric": [1, "<"]}, "Invalid member in numeric match: 1"),
        ({"numeric": ["!=", 1]}, "Unrecognized numeric range operator: !="),
        ({"numeric": ["=", True]}, "Value of equals must be numeric"),
        ({"numeric": [">", 1, "<"]}, "Value of < must be numeric"),
        ({"numeric": ["<", 2, ">", 1]}, "Too many elements in numeric expression"),
        ({"numeric": [">", 1, 2]}, "Bad value in numeric range: 2"),
        ({"numeric": [">", 1, ">", 2]}, "Bad numeric range operator: >"),
        ({"numeric": [">", 2, "<", 2]}, "Bottom must be less than top"),
        ({"numeric": [">", 1, "<", 2, "<"]}, "Too many terms in numeric range expression"),
    ],
)
def test_a_bad_operator_is_refused(operator, reason):
    assert refusal({"key": [operator]}) == reason


def test_a_bad_structure_is_refused():
    assert refusal([]) == "Filter is not an object"
    assert refusal({"a": "b"}) == '"a" must be an object or an array'
    assert refusal({"a": []}) == "Empty arrays are not allowed"
    assert refusal({"a": {}}) == "Empty objects are not allowed"
    assert "does not support nested" in refusal({"a": {"b": [1]}}, PolicyScope.ATTRIBUTES)
    for text in ("{", '{"a": ["\ud800"]}'):
        with pytest.raises(InvalidFilterPolicy, match="failed to parse JSON"):
            FilterPolicy.parse(text, PolicyScope.BODY)


def nested_ors(count):
    policy = {"a": [1]}
    for _ in range(count):
        policy = {"$or": [policy, {"a": [1]}]}
    return policy


@pytest.mark.parametrize(
    ("policy_of", "limit", "reason"),
    [
        (lambda count: {"a": {word: [1] for word in words(count)}}, 5, "more than 5 keys"),
        (lambda count: {"a": words(count), "b": words(10)}, 15, "too complex"),
        (lambda count: {"a": {"b": {"c": words(count)}}}, 50, "too complex"),
        (lambda count: {"a": [1, 2], "$or": [{"b": words(count)}, {"c": [1]}]}, 74, "too complex"),
        (lambda count: {"$or": [{word: [1]} for word in words(count)]}, 150, "too complex"),
        (lambda count: {".".join(words(count)): [1]}, 150, "too complex"),
        (nested_ors, 149, "too complex"),
        (lambda count: {"a": [{"wildcard": "*a"}] * count}, 10, "too complex"),
        (lambda count: {"a": [{"wildcard": "*a*"}] * count}, 4, "too complex"),
        (lambda count: {"a": ["x" * count]}, (256 << 10) - 11, "too large"),
    ],
)
def test_a_limit_is_exact(policy_of, limit, reason):
    parse(policy_of(limit))
    assert reason in refusal(policy_of(limit + 1))


@pytest.mark.parametrize(
    ("operator", "body"),
    [
        ({"suffix": "x"}, {"a": words(6_000)}),
        ({"wildcard": "*x*y*"}, {"a": words(6_000)}),
        ({"anything-but": {"prefix": "w"}}, {"a": words(6_000)}),
        ({"cidr": "10.0.0.0/8"}, {"a": words(600)}),
        ({"numeric": ["<", 0]}, {"a": list(range(6_000))}),
        ("x", {"a": [[1]] * 6_000}),
        ("x", dict.fromkeys(words(6_000))),
    ],
    ids=range(7),
)
def test_a_large_body_is_matched_in_short_steps(operator, body):
    steps = parse({"a": [operator]}).matching(FilteredMessage({}, json.dumps(body)))
    calls = [0]

    def count(frame, event, argument):
        calls[-1] += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        for _ in steps:
            calls.append(0)
    finally:
        sys.setprofile(None)
    assert max(calls) < sum(calls) / 4
