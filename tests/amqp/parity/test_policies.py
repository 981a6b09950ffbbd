"""Compares, for every key and `apply-to`, which policies RabbitMQ and quorumq give to a queue."""

from itertools import product
from random import Random
from types import SimpleNamespace

import pytest

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from tests.amqp.management import ManagementCaller
from tests.amqp.parity.rabbitmq import rabbitmq

pytestmark = pytest.mark.exhaustive

TYPES = ("classic", "quorum", "stream")
TARGETS = ("all", "queues", "classic_queues", "quorum_queues", "streams", "exchanges")
OPERATOR_VALUES = {
    "expires": [10**7, 10**8],
    "message-ttl": [0, 9],
    "max-length": [0, 9],
    "max-length-bytes": [9, 99, 10**7],
    "max-in-memory-length": [0, 9],
    "max-in-memory-bytes": [0, 9],
    "delivery-limit": [-1, 9, 100_000],
    "queue-version": [2],
    "overflow": ["drop-head", "reject-publish"],
    "target-group-size": [1, 3],
}
VALUES = OPERATOR_VALUES | {
    "alternate-exchange": ["rest"],
    "consumer-timeout": [60_000],
    "dead-letter-exchange": ["", "failed"],
    "dead-letter-routing-key": ["key"],
    "dead-letter-strategy": ["at-most-once", "at-least-once"],
    "queue-mode": ["lazy"],
    "max-age": ["48h", "7D"],
    "stream-max-segment-size-bytes": [10**6],
    "stream-filter-size-bytes": [32],
    "queue-leader-locator": ["balanced"],
    "queue-master-locator": ["client-local"],
    "initial-cluster-size": [1],
}
REFUSED = [
    {"federation-upstream-set": "all"},
    {"shards-per-node": 2},
    {"max-priority": 5},
    {"max-age": "0s"},
    {"dead-letter-strategy": "twice"},
]


def changes(random):
    """Yields the path and the body of one PUT after another."""

    def change(root, priority, keys, target):
        definition = {key: random.choice(VALUES[key]) for key in keys}
        body = {"pattern": "", "priority": priority, "apply-to": target, "definition": definition}
        return f"{root}/%2F/p{priority}", body

    for key, target in product(VALUES, TARGETS):
        yield change("policies", 0, [key], target)
    for key, _, root in product(OPERATOR_VALUES, range(4), ("policies", "operator-policies")):
        yield change(root, 0, [key], "queues")
    for _ in range(100):
        root, known = random.choice([("policies", VALUES), ("operator-policies", OPERATOR_VALUES)])
        keys = random.sample(list(known), random.randint(1, 3))
        yield change(root, random.randint(-1, 1), keys, random.choice(TARGETS))


async def outcome(api, path, body):
    found = [await api.status("PUT", path, body), await api.get(path)]
    for name in TYPES:
        # RabbitMQ's statistics would show the policies of some seconds ago.
        queue = await api.get(f"queues/%2F/{name}?disable_stats=true")
        fields = ("policy", "operator_policy", "effective_policy_definition")
        found.append({field: queue.get(field) or None for field in fields})
    return found


@pytest.mark.timeout(600)  # This includes installing and starting RabbitMQ.
async def test_queues_get_the_same_policies(tmp_path):
    ports = free_ports(4)
    async with rabbitmq(tmp_path, ports), LocalCluster(1, http=True) as cluster:
        address = SimpleNamespace(http_url=f"http://127.0.0.1:{ports[3]}", settings={})
        reference = ManagementCaller(address, "guest", "guest")
        ours = ManagementCaller(cluster.nodes[1])
        for api, name in product((reference, ours), TYPES):
            body = {"durable": True, "arguments": {"x-queue-type": name}}
            assert await api.status("PUT", f"queues/%2F/{name}", body) == 201
        for api, definition in product((reference, ours), REFUSED):
            body = {"pattern": "", "definition": definition}
            assert await api.status("PUT", "policies/%2F/refused", body) == 400, definition
        for path, body in changes(Random(0)):
            assert await outcome(ours, path, body) == await outcome(reference, path, body), body
