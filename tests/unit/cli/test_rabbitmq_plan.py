"""`quorumq import rabbitmq` reads a definitions file and translates it without a cluster."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from node.cli.framework.failures import USAGE, CommandFailed
from node.cli.resources import imports
from node.definitions.parse import sections as s
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.parser import read_export
from node.protocols.rabbitmq_json.access import patterns_of
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.protocols.rabbitmq_json.policy_json import policy_item
from quorumq.security import ACTIONS
from quorumq.v1.policies_pb2 import PolicySettings


def parsed(document, vhost=None, *, with_users=False):
    data = document if isinstance(document, bytes) else json.dumps(document).encode()
    return read_export(DefinitionsFile(data, vhost), with_users=with_users)


def missing(export):
    return [(one.item.kind, one.item.name) for one in export.findings if one.level == "missing"]


def policy(name, pattern, priority=0, apply_to="all", **settings):
    definition = {key.replace("_", "-"): value for key, value in settings.items()}
    return {
        "name": name,
        "pattern": pattern,
        "priority": priority,
        "apply-to": apply_to,
        "definition": definition,
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_files_of_any_unicode_encoding_are_read(encoding):
    text = '{\r\n"queues": [{"name": "büro", "vhost": "/prod", "arguments": []}]}\r\n'
    (queue,) = parsed(text.encode(encoding)).of(s.QUEUES)
    assert (queue.name, queue.namespace) == ("büro", ".2Fprod.esc")


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (b"", "not valid JSON"),
        (b"[" * 100_000, "not valid JSON"),
        ('{"queues": [{"name": "büro"}]}'.encode("cp1252"), "not UTF-8 text; save it as UTF-8"),
        (b'{"queues": [{"name": "\\ud800"}]}', "not valid Unicode"),
        ([{"name": "a"}], "no RabbitMQ definitions; export them in RabbitMQ's management UI"),
        ({"queues": [{"name": "a", "length_max": 5}]}, "use `quorumq definitions apply`"),
        ({"queues": [{"name": "a"}, {"name": "b", "namespace": "c"}]}, "[1] has the key namespace"),
        ({"exchanges": [{"name": "a", "type": "topic", "delayed": True}]}, "the key delayed"),
        ({"bindings": [{"source": "a", "queue": "b"}]}, "the key queue"),
        ({"policies": [{"name": "a", "pattern": "", "settings": {}}]}, "the key settings"),
        ({"users": [{"name": "a", "disabled": True}]}, "the key disabled"),
        ({"queues": {"name": "a"}}, "queues must be a list"),
        ({"queues": [{"name": "a"}, {}]}, "queues[1] has no name"),
        ({"queues": [{"name": "a", "durable": "false"}]}, "durable must be true or false"),
        ({"queues": [{"name": "a", "vhost": ""}]}, "queues[0]: virtual host"),
        ({"policies": [policy("a", "", apply_to="queue")]}, "apply-to cannot be 'queue'"),
        ({"vhosts": [{"name": "/"}, {"name": "default"}]}, "would share the namespace"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_malformed_file_is_refused_with_the_cause(document, message, tmp_path):
    file = tmp_path / "shop.json"
    file.write_bytes(document if isinstance(document, bytes) else json.dumps(document).encode())
    with pytest.raises(CommandFailed) as failure:
        CliRunner().invoke(imports.rabbitmq, [str(file)], catch_exceptions=False)
    assert failure.value.message.startswith(f"{file}: ")
    assert message in failure.value.message
    assert failure.value.exit_code == USAGE


def test_keys_that_neither_format_has_are_ignored():
    flags = {"durable": True, "auto_delete": False, "arguments": {}, "comment": "ours"}
    document = {
        "queues": [{"name": "jobs", "type": "quorum", **flags}],
        "exchanges": [{"name": "orders", "type": "topic", "internal": False, **flags}],
        "policies": [policy("all", "", max_length=5)],
        "users": [{"name": "ada", "password": "correct horse", "tags": []}],
    }
    file = DefinitionsFile(json.dumps(document).encode(), None)
    file.refuse_native_keys()
    assert missing(read_export(file, with_users=True)) == []


def test_the_virtual_host_comes_from_the_option_or_the_file():
    def namespaces(document, vhost=None):
        return [queue.namespace for queue in parsed(document, vhost).of(s.QUEUES)]

    single = {"queues": [{"name": "a"}]}
    assert namespaces(single) == ["default"]
    assert "/ was assumed" in parsed(single).findings[0].problem
    assert namespaces(single | {"original_vhost_name": "shop"}) == ["shop"]
    assert namespaces(single | {"original_vhost_name": "shop"}, "copy") == ["copy"]
    whole = {"queues": [{"name": "a", "vhost": "/"}, {"name": "a", "vhost": "shop"}]}
    assert namespaces(whole, "shop") == ["shop"]
    with pytest.raises(InvalidDefinitions, match="no virtual host 'shpo', only '/', 'shop'"):
        parsed(whole, "shpo")


@pytest.mark.parametrize(
    ("apply_to", "definition", "settings"),
    [
        ("queues", {"message-ttl": 0, "ha-params": ["a"]}, {"message_ttl_ms": 0}),
        ("all", {"delivery-limit": -1, "expires": 2**70}, {"idle_expiry_ms": 315_360_000_000}),
        (
            "all",
            {"overflow": "drop-head", "consumer-timeout": 9},
            {"overflow": 1, "ack_timeout_ms": 9},
        ),
        ("all", {"max-length-bytes": 5}, {"length_bytes_max": 5}),
        ("streams", {"max-length-bytes": 5}, {"retention_bytes": 1 << 20}),
        ("streams", {"max-age": "48h"}, {"retention_ms": 172_800_000}),
        ("streams", {"retention-ms": 0}, {"retention_ms": 0}),
        ("all", {"delayed-retry-type": "failed", "delayed-retry-min": 7}, {"retry_delay_ms": 7}),
        ("all", {"delayed-retry-type": "disabled", "delayed-retry-min": 7}, {"retry_delay_ms": 0}),
        ("all", {"delayed-retry-min": 7, "target-group-size": 3}, {"replication_factor": 3}),
        ("exchanges", {"alternate-exchange": ""}, {"alternate_exchange": ""}),
    ],
)
def test_a_definition_becomes_settings_and_is_returned_as_given(apply_to, definition, settings):
    given = policy("p", "^a", 3, apply_to) | {"definition": definition, "vhost": "/"}
    export = parsed({"policies": [given]})
    assert export.policies[0].policy.settings == PolicySettings(**settings)
    assert policy_item(export.policies[0].policy) == given
    assert missing(export) == []


def test_what_has_no_equivalent_is_listed_without_secrets():
    uri = {"uri": "amqp://user:secret@localhost"}
    export = parsed(
        {
            "queues": [
                {"name": "log", "arguments": {"x-queue-type": "jms"}},
                {"name": "wrong", "arguments": {"x-max-length": "ten"}},
                {"name": "tagged", "arguments": {"x-team": "a"}},
                {"name": "amq.gen-1"},
            ],
            "exchanges": [{"name": "later", "type": "x-local-random"}],
            "bindings": [
                {"source": "amq.topic", "destination": "amq.gen-1", "destination_type": "queue"},
                {"source": "amq.rabbitmq.log", "destination": "q", "destination_type": "queue"},
            ],
            "policies": [
                policy("federated", "^f", federation_upstream_set="all"),
                policy("unclosed", "(", max_length=1),
                policy("wrong", "", max_length="1"),
                policy("posix", "[[:alpha:]]", delivery_limit=1),
            ],
            "parameters": [{"component": "shovel", "name": "move", "value": uri}],
            "users": [{"name": "ada", "password_hash": "secret"}, {"name": "a b"}],
            "queus": [{}],
        },
        with_users=True,
    )
    assert sorted(missing(export)) == [
        ("binding", "amq.rabbitmq.log -> q"),
        ("exchange", "later"),
        ("policy", "federated"),
        ("policy", "unclosed"),
        ("policy", "wrong"),
        ("queue", "log"),
        ("queue", "wrong"),
        ("section", "queus"),
        ("shovel", "move"),
        ("user", "a b"),
    ]
    assert [queue.name for queue in export.of(s.QUEUES)] == ["tagged"]
    assert export.of(s.BINDINGS) == {}
    assert {"tagged", "amq.gen-1", "ada", "posix"} < {one.item.name for one in export.findings}
    assert "secret" not in repr(export.findings)


@pytest.mark.parametrize(
    ("expression", "patterns"),
    [
        ("", []),
        ("^$", []),
        (".*", ["*"]),
        ("^orders$", ["orders"]),
        (r"^orders\..*", ["orders.**"]),
        ("^a|^b$", ["a*", "b"]),
        (r"^(a|b\.c)$", ["a", "b.c"]),
        ("orders", None),
        ("^a|b", None),
        ("^(a|b)+$", None),
        ("^(?!secret).*", None),
        ("^a.+", None),
        ("^ab*", None),
        ("^_a", None),
    ],
)
def test_only_names_and_prefixes_become_acl_patterns(expression, patterns):
    assert patterns_of(expression) == patterns


def test_a_permission_never_grants_more_than_it_did():
    def grants(configure, write, read):
        rights = {"configure": configure, "write": write, "read": read}
        document = {"permissions": [{"user": "ada", "vhost": "shop", **rights}]}
        export = parsed(document, with_users=True)
        entries = export.of(s.ACLS).values()
        names = {number: name for name, number in ACTIONS.items()}
        return [(names[one.action], one.topic) for one in entries], len(missing(export))

    assert grants(".*", ".*", ".*") == ([("admin", "shop/*")], 0)
    assert grants(".*", "^in$", "") == ([("produce", "shop/in")], 1)
    assert grants("^my-", "^my-", ".*") == ([("admin", "shop/my-*"), ("consume", "shop/*")], 0)
    assert grants("", "[ab]", "") == ([], 1)
    assert grants(r"^a\.b", r"^a\.", "^a")[0][0] == ("admin", "shop/a.b**")
    assert grants("^a", r"^a\.", "^a") == ([("produce", "shop/a.**"), ("consume", "shop/a*")], 1)
    assert grants("", r"^amq\.", "") == ([("produce", "shop/amq.**")], 1)


@pytest.mark.parametrize("name", ["*", "group:admins"])
def test_a_permission_is_given_only_to_a_user(name):
    export = parsed({"permissions": [{"user": name, "read": ".*"}]}, with_users=True)
    assert (export.of(s.ACLS), export.permissions) == ({}, [])
    assert missing(export) == [("permission", name)]
