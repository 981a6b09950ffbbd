"""Tests which names the prefix in an ACL entry covers, although they are stored escaped."""

import re

import pytest

from node.api.auth.messages import acl_rules
from node.api.auth.permissions import Action
from node.api.auth.rule_index import RuleIndex
from node.api.names import escape
from node.api.provisioning.acl_order import covers
from node.base.rpc.errors import RequestRefused
from node.cli.framework.given_names import acl_pattern
from node.protocols.kafka.admin.acl_bindings import binding_of
from node.protocols.rabbitmq_json.access import expressions_of, translate_permission
from quorumq.v1.security_pb2 import ACL_ACTION_CONSUME, AclEntry

PREFIXES = ("mail", "mail.", "mail.3A", "mail.2E", "mail.eu", "mail.eu.")
ENDINGS = ("", "out", ".out", ":out", ".a:b", "ü", "\n", "/x", ".esc", ".sha", ":" * 99, "x" * 300)


def rule_on(topic, **fields):
    entry = AclEntry(principal="ada", action=ACL_ACTION_CONSUME, topic=topic, **fields)
    return acl_rules([entry])[0]


def matches(rule, name, namespace="shop"):
    return any(RuleIndex([rule]).matching(f"{namespace}/{escape(name)}"))


@pytest.mark.parametrize("prefix", PREFIXES)
def test_a_prefix_covers_the_names_that_its_expression_matches(prefix):
    expression = f"^{re.escape(prefix)}.*"
    entries = translate_permission("ada", "shop", read=expression).entries
    assert expressions_of(entries)["read"] == expression
    (rule,) = acl_rules(entries)
    for name in (start + ending for start in PREFIXES for ending in ENDINGS):
        assert matches(rule, name) == bool(re.search(expression, name)), name
        assert not matches(rule, name, "other")


def test_an_escaped_byte_that_a_hash_cuts_short_is_no_dot():
    for word in ("a" * length for length in range(127, 133)):
        assert not matches(rule_on(f"shop/{word}.**"), word + ":" * 99)


@pytest.mark.parametrize("prefix", ["mail", "mail.", "mail.3", "mail.C3", "mail.eu.", ".", "_"])
def test_a_grant_covers_the_names_that_begin_with_its_prefix(prefix):
    rule = rule_on(f"shop/{prefix}*")
    groups = RuleIndex([rule_on(f"consumer-group:{prefix}*")]).groups
    for name in (start + ending for start in (*PREFIXES, "_", ":") for ending in ENDINGS):
        is_covered = name.startswith(prefix)
        assert matches(rule, name) == is_covered, name
        assert covers(rule.topic, f"shop/{escape(name)}") == is_covered, name
        assert groups.allows(Action.CONSUME, escape(name)) == is_covered, name


@pytest.mark.parametrize("prefix", ["mail:", "mail:eu.", "mailü", "_mail:", "mail out"])
def test_the_cli_spells_other_characters_as_escapes(prefix):
    rule = rule_on(acl_pattern(f"shop/{prefix}*"))
    for ending in ENDINGS:
        assert matches(rule, prefix + ending)
        assert not matches(rule, prefix[:-1] + ";" + ending)


def test_a_grant_does_not_match_the_suffix_of_an_escaped_name():
    assert not matches(rule_on("shop/a.3Ab.*"), "a:b")
    assert not matches(rule_on("shop/a.3Ab.es*"), "a:b")
    assert not matches(rule_on(f"shop/{'a' * 131}.*"), "a" * 300)


@pytest.mark.parametrize("name", ["mail:out", "mailü", "mail.a:b", "mail" + ":" * 99])
def test_a_deny_covers_every_prefix_of_the_stored_name(name):
    stored = escape(name)
    for length in range(1, len(stored) + 1):
        assert matches(rule_on(f"shop/{stored[:length]}*", deny=True), name)


@pytest.mark.parametrize(
    ("wide", "narrow", "expected"),
    [
        ("mail.*", "mail.**", True),
        ("mail.**", "mail.*", True),
        ("mail.*", "mail.eu*", True),
        ("mail*", "mail.3A*", True),
        ("mail.*", "mail.3A**", True),
        ("mail.*", "mail.3A*", False),
        ("mail.3A**", "mail.3A*", False),
        ("mail.eu*", "mail.*", False),
    ],
)
def test_one_prefix_covers_another(wide, narrow, expected):
    assert covers(f"shop/{wide}", f"shop/{narrow}") == expected


def test_kafka_and_the_cli_can_name_the_entry():
    assert binding_of(rule_on("mail.**")) == binding_of(rule_on("mail.*"))
    assert acl_pattern("my shop/mail.**") == f"{escape('my shop')}/mail.**"


@pytest.mark.parametrize(("topic", "deny"), [("a/**", False), ("a/b***", False), ("a/b.**", True)])
def test_other_uses_of_two_asterisks_are_refused(topic, deny):
    with pytest.raises(RequestRefused, match="prefix"):
        rule_on(topic, deny=deny)
