"""`quorumq import rabbitmq` on a simulated cluster that serves AMQP."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from node.api.provisioning import demands
from node.cli.framework.output import Output
from node.cli.resources.imports import print_report
from node.definitions.rabbitmq.report import ImportReport
from node.messaging.policies import service
from node.protocols.amqp import methods as m
from node.protocols.rabbitmq_json.policy_json import policy_item
from node.store.metadata.security.model import ACLS_PER_PRINCIPAL_MAX
from node.store.metadata.topics.model import TOPICS_MAX
from quorumq.v1 import queues_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.policies.harness import effective
from tests.simulation.previews.site import import_file
from tests.unit.cli.test_rabbitmq_plan import policy

ARGUMENTS = {"x-queue-type": "quorum", "x-message-ttl": 60_000}
MATCH = {"x-match": "all", "pages": 3, "tags": ["a", 1]}


def binding(source, queue, key="", arguments=None):
    ends = {"source": source, "destination": queue, "destination_type": "queue"}
    return ends | {"routing_key": key, "arguments": arguments or {}}


def definitions(length_max=2):
    capped = {"max-length": length_max, "overflow": "drop-head"}
    return {
        "exchanges": [
            {"name": "orders", "type": "topic"},
            {"name": "files", "type": "headers"},
            {"name": "lost", "type": "fanout"},
        ],
        "queues": [{"name": "billing/eu", "arguments": ARGUMENTS}, {"name": "rest"}],
        "bindings": [
            binding("orders", "billing/eu", "order.*"),
            binding("files", "rest", arguments=MATCH),
            binding("lost", "rest"),
            binding("amq.topic", "rest", "#"),
        ],
        "policies": [
            {"name": "capped", "pattern": "^billing", "definition": capped},
            {"name": "ae", "pattern": "^orders$", "definition": {"alternate-exchange": "lost"}},
        ],
        "users": [{"name": "ada"}],
        "permissions": [{"user": "ada", "configure": "", "write": "^orders$", "read": ""}],
    }


async def imported(client, capsys, document, *, is_dry_run=False, **how):
    """Returns the totals of each outcome, and the problems by name."""
    outcome = await import_file(client, document, is_dry_run=is_dry_run, with_users=True, **how)
    report = ImportReport(outcome)
    capsys.readouterr()
    print_report(report, Output("json"), is_dry_run=is_dry_run)
    shown = json.loads(capsys.readouterr().out)
    kinds = ("exchanges", "queues", "bindings", "users", "permissions", "policies")
    totals = sum((Counter(shown[kind]) for kind in kinds), Counter())
    return totals, {f["name"]: f["problem"] for f in shown["findings"] if f["level"] == "missing"}


@with_amqp(nodes=1)
async def test_applications_declare_the_imported_topology_unchanged(cluster, *, capsys):
    async with await ClusterBackend(cluster).connect() as client:
        created = ({"created": 13}, {})
        assert await imported(client, capsys, definitions(), is_dry_run=True) == created
        assert await client.routing.list_queues() == []
        assert await imported(client, capsys, definitions()) == created

        channel = await cluster.channel()
        await channel.declare("billing/eu", ARGUMENTS, durable=True)
        await channel.call(m.ExchangeDeclare(exchange="orders", type="topic", durable=True))
        await channel.call(m.QueueBind(queue="rest", exchange="files", arguments=MATCH))
        assert len(await client.routing.list_bindings()) == 4
        assert await imported(client, capsys, definitions()) == ({"unchanged": 13}, {})

        for key in ("order.a", "order.b", "order.c", "refund"):
            channel.publish(key, exchange="orders")
        assert (await channel.count("billing/eu"), await channel.count("rest")) == (2, 1)

        totals, _ = await imported(client, capsys, definitions(length_max=5))
        assert totals == {"updated": 1, "unchanged": 12}
        await channel.declare("billing/later")
        assert (await effective(cluster, queue="billing/later"))["length_max"] == (5, "POLICY")
        (entry,) = await client.security.list_acls("ada")
        assert entry.topic == "default/orders"


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_a_refused_item_leaves_out_only_what_depends_on_it(cluster, *, capsys):
    async with await ClusterBackend(cluster).connect() as client:
        await client.routing.declare_exchange("orders", "fanout")
        await client.routing.declare_queue("rest")
        await client.security.set_quota(namespace="default", partitions_max=1)
        document = definitions()
        document["bindings"] += [
            binding("inner", "rest"),
            binding("files", "rest", "bad", {"x-match": "some"}),
            *(binding("amq.direct", "rest", str(number)) for number in range(250)),
        ]
        totals, problems = await imported(client, capsys, document)
        assert totals == {"created": 259, "unchanged": 1, "not_imported": 5}
        assert "different type (fanout, not topic)" in problems["orders"]
        assert "QUOTA" in problems["billing/eu"]
        assert "was not imported" in problems["orders -> billing/eu (order.*)"]
        assert "neither in the file nor in the cluster" in problems["inner -> rest"]
        assert "x-match" in problems["files -> rest (bad)"]
        assert len(await client.routing.list_bindings()) == 253


@pytest.mark.parametrize("pattern", ["^jobs$", r"^jobs$|(x)\1"], ids=["stored", "folded"])
@with_amqp(nodes=1)
async def test_a_policy_deletes_existing_messages_only_with_consent(cluster, *, capsys, pattern):
    async with await ClusterBackend(cluster).connect() as client:
        await client.routing.declare_queue("jobs")
        for _ in range(3):
            await client.routing.publish("", b"job", routing_key="jobs")
        document = {
            "queues": [{"name": "jobs"}],
            "policies": [policy("short", pattern, max_length=1)],
        }
        for is_dry_run in (True, False):
            _, problems = await imported(client, capsys, document, is_dry_run=is_dry_run)
            (problem,) = problems.values()
            assert "deletes 2 messages" in problem or "some of its 3 messages" in problem
        assert "length_max" not in await effective(cluster, queue="jobs")
        assert (await imported(client, capsys, document, allow_data_loss=True))[1] == {}
        assert (await effective(cluster, queue="jobs"))["length_max"][0] == 1


@with_amqp(nodes=1)
async def test_a_name_that_is_too_costly_for_a_folded_pattern_is_reported(cluster, *, capsys):
    async with await ClusterBackend(cluster).connect() as client:
        document = {
            "queues": [{"name": "a" * 60}, {"name": "aba"}],
            "policies": [policy("short", r"(a+)+[bc]\1", max_length=1)],
        }
        _, problems = await imported(client, capsys, document)
        assert "too many steps" in problems["a" * 60]
        assert (await effective(cluster, queue="aba"))["length_max"][0] == 1


@pytest.mark.parametrize("blocker", ["limit", "pattern"])
def test_policies_that_cannot_be_stored_apply_to_the_queues_of_the_file(
    capsys, monkeypatch, blocker
):
    limits = {"x-max-length": 50, "x-message-ttl": 9_000, "x-overflow": "drop-head"}
    arguments = limits | {"x-dead-letter-exchange": "own"}
    chosen = policy("chosen", "^job", 2, max_length=100, message_ttl=1_000, consumer_timeout=1)
    chosen["definition"] |= {"dead-letter-exchange": "other", "dead-letter-routing-key": "key"}
    chosen["definition"] |= {"overflow": "reject-publish"}
    cap = policy("cap", "|".join(["."] * 600) if blocker == "pattern" else "", max_length=70)
    document = {
        "queues": [
            {"name": "job.classic", "arguments": arguments},
            {"name": "job.plain"},
            {"name": "job.quorum", "type": "quorum", "arguments": arguments},
            {"name": "other"},
        ],
        "exchanges": [{"name": "in", "type": "direct"}],
        "policies": [
            policy("low", ".*", 1, expires=5_000, dead_letter_routing_key="unused"),
            chosen,
            policy("rest", "^in$", 5, alternate_exchange="rest"),
            policy("elsewhere", ".*", 9, "streams", max_age="1D"),
        ],
        "parameters": [{"component": "operator_policy", "name": "cap", "value": cap}],
    }
    if blocker == "limit":
        monkeypatch.setattr(service, "NAMESPACE_POLICIES_MAX", 0)

    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            totals = {"created": 5, "not_imported": 5}
            assert await imported(client, capsys, document) == (totals, {})
            common = {"message_ttl_ms": 1_000, "dead_letter_routing_key": "key"}
            reject = {**common, "overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH}
            assert [queue.policy for queue in await client.routing.list_queues()] == [
                pb.QueueConfig(**common, dead_letter_exchange="own"),
                pb.QueueConfig(**reject, dead_letter_exchange="other", length_max=70),
                pb.QueueConfig(**reject, dead_letter_exchange="own"),
                pb.QueueConfig(idle_expiry_ms=5_000, length_max=70),
            ]
            exchange = await client.routing.get_exchange("in")
            assert exchange.config.default_alternate_exchange == "rest"

    with_amqp.run(scenario, nodes=1)


@pytest.mark.exhaustive
@with_amqp(nodes=1)
async def test_a_dry_run_finds_conflicts_and_takes_more_queues_than_can_be_dedicated(
    cluster, *, capsys
):
    async with await ClusterBackend(cluster).connect() as client:
        await client.routing.declare_queue("0", length_max=1)
        queues = [{"name": str(number)} for number in range(TOPICS_MAX + 1)]
        totals, problems = await imported(client, capsys, {"queues": queues}, is_dry_run=True)
        assert problems == {"0": "It exists with a different length_max (1, not none)."}
        assert totals["created"] == TOPICS_MAX
        streams = [{"name": f"log{one['name']}", "type": "stream"} for one in queues]
        result = await imported(client, capsys, {"queues": streams}, is_dry_run=True)
        assert result == ({"created": TOPICS_MAX + 1}, {})


@with_amqp(nodes=1)
async def test_a_dry_run_foresees_which_policies_exceed_the_limit(cluster, *, capsys, monkeypatch):
    for module in (service, demands):
        monkeypatch.setattr(module, "NAMESPACE_POLICIES_MAX", 1)
    document = {
        "queues": [{"name": "a"}, {"name": "b"}],
        "policies": [policy("first", "^a$", 2, max_length=3), policy("second", "", max_length=4)],
    }
    async with await ClusterBackend(cluster).connect() as client:
        for is_dry_run in (True, False):
            totals, problems = await imported(client, capsys, document, is_dry_run=is_dry_run)
            assert (totals, problems) == ({"created": 3, "not_imported": 1}, {})
        assert [queue.policy.length_max for queue in await client.routing.list_queues()] == [0, 4]


@with_amqp(nodes=1)
async def test_a_policy_keeps_its_rule_for_queue_types_if_a_change_would_delete(cluster, *, capsys):
    async with await ClusterBackend(cluster).connect() as client:
        await client.policies.set_policy("jobs", "^jobs$", priority=1, delivery_limit=5)
        await client.policies.set_policy("short", "^jobs$", length_max=1)
        await client.routing.declare_queue("jobs")
        for _ in range(3):
            await client.routing.publish("", b"job", routing_key="jobs")
        stored, _ = await client.policies.list_policies()
        document = {"policies": [policy_item(stored)]}
        result = await imported(client, capsys, document, allow_data_loss=True)
        assert result == ({"unchanged": 1}, {})
        assert (await client.routing.get_queue("jobs")).policy_name == "jobs"


@pytest.mark.exhaustive
@with_amqp(nodes=1)
async def test_a_refused_right_does_not_affect_other_users(cluster, *, capsys):
    names = "|".join(f"^q{number}$" for number in range(ACLS_PER_PRINCIPAL_MAX + 1))
    rights = {"ada": names, "bob": "^jobs$", "absent": "^jobs$"}
    document = {
        "users": [{"name": "ada"}, {"name": "bob"}],
        "permissions": [{"user": user, "read": read} for user, read in rights.items()],
    }
    async with await ClusterBackend(cluster).connect() as client:
        _, problems = await imported(client, capsys, document)
        assert [name.split()[0] for name in sorted(problems)] == ["absent", "ada"]
        assert len(await client.security.list_acls("bob")) == 1
