"""Checks that the fingerprints which a released node has stored still describe the same file."""

import hashlib
import json

from node.definitions.source import DefinitionsSource
from node.definitions.standalone.fingerprints import Fingerprints

_ENDS = {"source": "x", "destination_type": "queue", "destination": "q"}
_IN_A_VHOST = {
    "permissions": [{"user": "ada", "configure": "", "write": "^x$", "read": ".*"}],
    "parameters": [{"component": "vhost-limits", "name": "limits", "value": {"max-queues": 9}}],
    "policies": [
        {"name": "p", "pattern": "^q", "definition": {"max-length": 5}},
        {"name": "queue.q", "pattern": "^q$", "definition": {"message-ttl": 7}},
    ],
    "exchanges": [{"name": "x", "type": "headers"}],
    "queues": [{"name": "q", "arguments": {"x-queue-type": "quorum", "x-expires": 9_000}}],
    "bindings": [
        _ENDS | {"arguments": {"b": 1, "a": "text"}},
        _ENDS | {"arguments": {"c": 2}},
        _ENDS | {"arguments": {"x-sns": "subscription"}, "routing_key": "k"},
        _ENDS | {"destination_type": "exchange", "destination": "amq.topic"},
    ],
}
_VHOSTS = "/", "shop/eu"
EXPORT = {
    "rabbit_version": "4.2.5",
    "vhosts": [{"name": name, "description": "A shop"} for name in _VHOSTS],
    "users": [{"name": "ada", "password": "an-example-password"}],
    **{
        section: [item | {"vhost": name} for item in items for name in _VHOSTS]
        for section, items in _IN_A_VHOST.items()
    },
}
DIGEST_OF_0_8_0 = "6b1f2ae7299d9fcef47ad4df31c261b6927c06e309e8f16d71f1c6914810edea"


def test_an_export_of_rabbitmq_keeps_its_fingerprints():
    data = json.dumps(EXPORT).encode()
    content = DefinitionsSource.parse(data, "file").content
    items = Fingerprints(salt="salt").of_file(data, content).items
    text = json.dumps(items, sort_keys=True)
    assert hashlib.sha256(text.encode()).hexdigest() == DIGEST_OF_0_8_0
