"""Tests ACL entries on MQTT topics and Redis channels."""

import pytest

from node.api.auth.authorizer import Authorizer
from node.api.auth.messages import acl_rules
from node.api.auth.permissions import Action, AuthMethod, Channel, Permission, Principal
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.security.model import StoredAcl
from node.store.metadata.topics.names import escape
from quorumq.v1.security_pb2 import AclEntry

ANN = Principal("ann", AuthMethod.PASSWORD)


def rule_of(text):
    """Parses `[deny] ACTION RESOURCE`."""
    *deny, action, resource = text.split()
    on = {"cluster": True} if resource == "cluster" else {"topic": resource}
    entry = AclEntry(principal="*", action=f"ACL_ACTION_{action.upper()}", deny=bool(deny), **on)
    return acl_rules([entry])[0]


def authorizer_with(*entries):
    catalog = TopicCatalog()
    for number, text in enumerate(entries, start=1):
        catalog.put(StoredAcl(number=number, rule=rule_of(text)))
    return Authorizer(catalog)


def allowed(authorizer, names, action=Action.CONSUME, *, client_id="d1", prefix="mqtt-topic:"):
    def allows(name):
        channel = Channel(prefix, "default", name, "*" in name or "?" in name, client_id)
        return authorizer.allows(ANN, Permission(action, channel=channel))

    return " ".join(filter(allows, names.split()))


def test_one_entry_confines_each_device_to_its_own_topics():
    rights = authorizer_with("consume mqtt-topic:default/${user}/dev-${client_id}/#")
    own = "ann/dev-d1 ann/dev-d1/a ann/dev-d1/+/b ann/dev-d1/#"
    assert allowed(rights, f"{own} ann/dev-d2/a ann/+/a ann/# # bob/dev-d1/a") == own
    assert allowed(rights, own, Action.PRODUCE) == ""


@pytest.mark.parametrize("client_id", ["+", "#", "d2/a", "$SYS", "${user}", ""])
def test_a_client_id_cannot_widen_an_entry_or_evade_a_deny_entry(client_id):
    rights = authorizer_with("consume mqtt-topic:default/${client_id}/#")
    assert allowed(rights, "+/a # d2/a $SYS/a ann/a /a", client_id=client_id) == ""
    rights = authorizer_with("admin */*", "deny consume mqtt-topic:default/${client_id}/key")
    assert allowed(rights, "d2/a/key a", client_id=client_id) == ""
    assert allowed(rights, "d1/key d2/key a") == "d2/key a"


def test_a_deny_entry_refuses_the_topics_and_the_filters_that_it_covers():
    rights = authorizer_with("admin mqtt-topic:default/#", "deny consume mqtt-topic:default/k/#")
    assert allowed(rights, "# +/a a k k/a k/+ $SYS/a") == "# +/a a"
    assert allowed(rights, "k/a", Action.PRODUCE) == "k/a"


@pytest.mark.parametrize(
    ("entries", "is_allowed"),
    [
        ("consume default/*", True),
        ("consume cluster", True),
        ("consume default/*, deny consume default/a", True),
        ("consume default/a*, consume a, consume other/*, describe */*", False),
        ("consume mqtt-topic:other/#, consume redis-channel:default/*", False),
        ("consume mqtt-topic:default/#, deny admin */*", False),
        ("admin cluster, deny admin cluster", False),
    ],
)
def test_only_entries_on_whole_namespaces_also_cover_their_channels(entries, is_allowed):
    rights = authorizer_with(*entries.split(","))
    assert bool(allowed(rights, "a")) == rights.is_mqtt_user_of(ANN, "default") == is_allowed


def test_an_entry_on_channels_grants_nothing_on_topics():
    rights = authorizer_with("admin mqtt-topic:default/#", "admin redis-channel:default/*")
    assert not rights.is_user_of(ANN, "default")
    assert not rights.allows(ANN, Permission(Action.DESCRIBE, "default/a"))


def test_a_deny_entry_also_closes_the_topics_that_store_mqtt_messages():
    rights = authorizer_with("consume */*", "deny consume mqtt-topic:default/k/#")
    stored = ("mqtt.retained", "mqtt-session-a:b", "mqtt-share-g/k/#")
    topics = [
        "other/mqtt.retained",
        "default/a",
        "*/*",
        *(f"default/{escape(one)}" for one in stored),
    ]
    assert [one for one in topics if rights.allows(ANN, Permission(Action.CONSUME, one))] == topics[
        :2
    ]


def test_a_glob_needs_a_prefix_of_its_literal_beginning():
    rights = authorizer_with(
        "consume redis-channel:default/chat:${user}:*",
        "consume redis-channel:default/news",
        "deny consume redis-channel:default/chat:ann:x*",
    )
    good = "news chat:ann:1 chat:ann:* chat:ann:?"
    bad = "news* new? chat:* chat:bob:1 chat:ann:x1 chat:ann:x* *"
    assert allowed(rights, f"{good} {bad}", prefix="redis-channel:") == good


@pytest.mark.parametrize(
    "text",
    [
        *(f"consume mqtt-topic:{one}" for one in ("a", "/a", "n/a#", "n/${x}", "n/$share/g/a")),
        *(f"consume redis-channel:{one}" for one in ("n/", "n/*a", "n/${client_id}")),
        "consume mqtt-topic:n/$a${user}",
        "create mqtt-topic:n/a",
    ],
)
def test_a_malformed_entry_is_refused(text):
    with pytest.raises(RequestRefused, match="BAD_REQUEST"):
        rule_of(text)
