"""Tests the ACL entries that the prefixes in RabbitMQ's permissions become."""

import re

import pytest

from node.api.auth.messages import acl_rules
from node.api.auth.rule_index import RuleIndex
from node.api.names import escape
from node.base.rpc.errors import RequestRefused
from node.cli.framework.given_names import acl_pattern
from node.protocols.definitions.acl_order import covers
from node.protocols.kafka.admin.acl_bindings import binding_of
from node.protocols.rabbitmq_import.access import expressions_of, translate_permission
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


def test_one_asterisk_keeps_its_meaning():
    old, new = rule_on("shop/mail.*"), rule_on("shop/mail.**")
    assert matches(old, "mail:out")
    assert covers(old.topic, new.topic)
    assert not covers(new.topic, old.topic)


def test_kafka_and_the_cli_can_name_the_entry():
    assert binding_of(rule_on("mail.**")) == binding_of(rule_on("mail.*"))
    assert acl_pattern("my shop/mail.**") == f"{escape('my shop')}/mail.**"


@pytest.mark.parametrize(("topic", "deny"), [("a/**", False), ("a/b***", False), ("a/b.**", True)])
def test_other_uses_of_two_asterisks_are_refused(topic, deny):
    with pytest.raises(RequestRefused, match="prefix"):
        rule_on(topic, deny=deny)
