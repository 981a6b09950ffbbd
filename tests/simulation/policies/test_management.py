"""Tests storing policies, their precedence, and the estimate of what a change deletes."""

import asyncio

import pytest

from node.store.metadata.policies.checks import NAMESPACE_POLICIES_MAX
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_DROP_HEAD as DROP_HEAD
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH as REJECT
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import bind, create, keyed
from tests.simulation.api.secured import refused
from tests.simulation.policies.harness import (
    delete_policy,
    effective,
    impact_of,
    request_for,
    set_policy,
)


async def listed(cluster, **fields):
    response = await api_of(cluster).policies.list_policies(
        pb.ListPoliciesRequest(**fields), ANYONE
    )
    return [(one.namespace, one.name, one.is_operator) for one in response.policies]


@with_api(nodes=1)
async def test_policies_are_stored_by_namespace_name_and_kind(cluster):
    assert not (await set_policy(cluster, name="a b", length_max=1)).existed
    assert (await set_policy(cluster, name="a b", length_max=2)).existed
    assert not (await set_policy(cluster, name="a b", is_operator=True)).existed
    await set_policy(cluster, namespace="shop")
    await set_policy(cluster, name="tried", validate_only=True)
    assert await listed(cluster) == [("default", "a b", False), ("default", "a b", True)]
    assert (await delete_policy(cluster, "a b", validate_only=True)).existed
    assert (await delete_policy(cluster, "a b")).existed
    assert not (await delete_policy(cluster, "a b")).existed
    everything = [("default", "a b", True), ("shop", "rules", False)]
    assert await listed(cluster, all_namespaces=True) == everything


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_invalid_policies_are_refused_by_field(cluster):
    for field, given in (
        ("name", {"name": ""}),
        ("pattern", {"pattern": "a)(b"}),
        ("settings.message_ttl_ms", {"message_ttl_ms": -1}),
        ("settings.retention_ms", {"retention_ms": 5}),
        ("settings.replication_factor", {"replication_factor": 0}),
        ("settings.dead_letter_exchange", {"dead_letter_exchange": "", "is_operator": True}),
    ):
        with refused("BAD_CONFIG", f"policy.{field}: "):
            await set_policy(cluster, **given)
    for number in range(NAMESPACE_POLICIES_MAX):
        await set_policy(cluster, name=str(number))
    with refused("QUOTA", "the namespace has"):
        await set_policy(cluster)
    await set_policy(cluster, name="0", length_max=1)


@with_api(nodes=1)
async def test_precedence_follows_rabbitmq(cluster):
    own = {"message_ttl_ms": 5_000, "length_max": 100, "overflow": REJECT}
    await declared(cluster, "classic", dead_letter_exchange="own", **own)
    await declared(cluster, "quorum", shows_delivery_count=True, **own)
    await set_policy(cluster, name="shadowed", priority=-1, delivery_limit=1)
    rules = {"message_ttl_ms": 9_000, "length_max": 50, "overflow": DROP_HEAD}
    await set_policy(cluster, dead_letter_exchange="dlx", dead_letter_routing_key="key", **rules)
    await set_policy(cluster, is_operator=True, length_max=70, length_bytes_max=999)
    assert await effective(cluster, queue="classic") == {
        "message_ttl_ms": (5_000, "OWN"),
        "length_max": (50, "POLICY"),
        "length_bytes_max": (999, "OPERATOR_POLICY"),
        "overflow": (REJECT, "OWN"),
        "dead_letter_exchange": ("own", "OWN"),
        "dead_letter_routing_key": ("key", "POLICY"),
        "retry_delay_ms": (0, "DEFAULT"),
        "retry_delay_ms_max": (60_000, "DEFAULT"),
        "replication_factor": (1, "OWN"),
    }
    await set_policy(cluster, is_operator=True, length_max=7, target="POLICY_TARGET_QUORUM_QUEUES")
    quorum = await effective(cluster, queue="quorum")
    assert quorum["overflow"] == (DROP_HEAD, "POLICY")
    assert quorum["length_max"] == (7, "OPERATOR_POLICY")
    assert (await effective(cluster, queue="classic"))["length_max"] == (50, "POLICY")


@with_api(nodes=1)
async def test_a_subscription_has_its_topics_name_and_keeps_its_dead_letter_topic(cluster):
    await create(cluster, "jobs", "workers", queue={"dead_letter_topic": "failed"})
    await set_policy(cluster, "^jobs$", delivery_limit=50, dead_letter_exchange="dlx")
    settings = await effective(cluster, topic="jobs", subscription="workers")
    assert settings["delivery_limit"] == (50, "POLICY")  # The limit of 20 is only a default.
    assert "dead_letter_exchange" not in settings
    with refused("SUBSCRIPTION_NOT_FOUND"):
        await effective(cluster, topic="jobs", subscription="other")


@pytest.mark.longer
@with_api(nodes=1)
async def test_retention_applies_to_topics_but_not_to_queues_or_tables(cluster):
    await create(cluster, "events", "", retention_ms=2_000)
    await create(cluster, "log", "")
    await create(cluster, "table", "", compaction=True)
    queue = await declared(cluster, "letters")
    await set_policy(cluster, "^events", name="longer", priority=1, retention_ms=0)
    for name in ("events", "log", "table", "letters"):
        await Declared(cluster, name).publish(*keyed(5))
    await asyncio.sleep(20)
    with refused("OPERATION_CONFLICT", "would delete 5 messages"):
        await set_policy(cluster, retention_ms=1_000, allow_data_loss=False)
    await set_policy(cluster, retention_ms=1_000)
    await asyncio.sleep(20)
    assert len(await stored(api_of(cluster), "events")) == 5
    assert len(await stored(api_of(cluster), "table")) == 5
    assert not await stored(api_of(cluster), "log")
    assert await queue.values() == numbers(5)
    with refused("OPERATION_CONFLICT", "would delete 5 messages"):
        await delete_policy(cluster, "longer", allow_data_loss=False)


@pytest.mark.longer
@with_api(nodes=1)
async def test_the_impact_counts_what_would_be_removed(cluster):
    queue = await declared(cluster, "orders")
    await declared(cluster, "other")
    await queue.publish(*numbers(30))
    await asyncio.sleep(60)
    await queue.publish(*numbers(70))
    await queue.get(10)
    impact = await impact_of(cluster, "^ord", message_ttl_ms=30_000, length_max=50)
    assert (impact.changed_queues, impact.deleted_messages, impact.may_delete_data) == (1, 40, True)
    (resource,) = impact.resources
    assert (resource.queue, resource.settings) == ("orders", ["length_max", "message_ttl_ms"])
    assert resource.deleted_bytes > 0
    assert resource.held_messages == 10  # The ten that are leased expire only if they return.

    assert not (await impact_of(cluster, length_max=0, overflow=REJECT)).may_delete_data
    await bind(cluster, "amq.fanout", "other")
    impact = await impact_of(cluster, "^ord", length_max=50, dead_letter_exchange="amq.fanout")
    assert (impact.dead_lettered_messages, impact.may_delete_data) == (40, False)
    impact = await impact_of(cluster, length_max=50, dead_letter_exchange="missing")
    assert not impact.may_delete_data  # The queue keeps them.
    assert "exchange 'missing' does not exist" in impact.warnings[0]
    impact = await impact_of(cluster, "^other", idle_expiry_ms=60_000)
    assert (impact.expiring_queues, impact.may_delete_data) == (1, True)
    assert await listed(cluster) == []


@with_api(nodes=1)
async def test_dead_letters_that_reach_no_other_queue_are_deleted_only_on_request(cluster):
    await (await declared(cluster, "plain")).publish(*numbers(5))
    await (await declared(cluster, "astray", dead_letter_exchange="missing")).publish(*numbers(5))
    for pattern, route in (
        ("astray", {}),
        ("plain", {"dead_letter_exchange": "amq.fanout"}),
        ("plain", {"dead_letter_exchange": ""}),
        ("plain", {"dead_letter_exchange": "", "dead_letter_routing_key": "plain"}),
    ):
        impact = await impact_of(cluster, pattern, length_max=2, **route)
        assert (impact.deleted_messages, impact.dead_lettered_messages) == (0, 3)
        route["dead_letter_strategy"] = "DEAD_LETTER_STRATEGY_AT_MOST_ONCE"
        with refused("OPERATION_CONFLICT", "would delete 3 messages"):
            await set_policy(cluster, pattern, length_max=2, allow_data_loss=False, **route)


@with_api(nodes=1)
async def test_dead_letters_for_a_queue_with_limits_need_the_confirmation(cluster):
    await (await declared(cluster, "s.jobs")).publish(*numbers(5))
    await declared(cluster, "s.dlq")
    await declared(cluster, "brief", message_ttl_ms=1_000)
    cases = ("^s", "s.dlq", True), ("jobs", "brief", True), ("jobs", "s.dlq", False)
    for pattern, target, is_risky in cases:
        route = {"dead_letter_exchange": "", "dead_letter_routing_key": target}
        impact = await impact_of(cluster, pattern, length_max=1, **route)
        assert (impact.dead_lettered_messages, impact.may_delete_data) == (4, is_risky)
        assert ["may not keep" in one for one in impact.warnings] == [True] * is_risky


@with_api(nodes=1)
async def test_settings_without_effect_get_a_warning(cluster):
    for fields, text in (
        ({}, "has no settings"),
        ({"target": pb.POLICY_TARGET_TOPICS, "message_ttl_ms": 1}, "do not use message_ttl_ms"),
        ({"target": pb.POLICY_TARGET_QUEUES, "retention_ms": 1_000}, "do not use retention_ms"),
        ({"retry_delay_ms": 2, "retry_delay_ms_max": 1}, "is above retry_delay_ms_max"),
        ({"dead_letter_routing_key": "dead"}, "their own dead-letter exchange"),
        ({"replication_factor": 7}, "is limited to 1"),
    ):
        impact = await impact_of(cluster, **fields)
        assert ([text in one for one in impact.warnings], impact.may_delete_data) == ([True], False)


@with_api(nodes=1)
async def test_the_messages_of_an_expiring_queue_count_as_deleted(cluster):
    await (await declared(cluster)).publish(*numbers(5))
    impact = await impact_of(cluster, idle_expiry_ms=60_000, length_max=2)
    assert (impact.expiring_queues, impact.deleted_messages) == (1, 5)


@pytest.mark.longer
@with_api
async def test_a_queue_without_a_leader_needs_the_confirmation(cluster):
    request = admin.CreateTopicRequest(name="events", config={"replication_factor": 1})
    await api_of(cluster).admin.create_topic(request, ANYONE)
    events = Declared(cluster, "events")
    await events.avoid_leader().crash()
    await asyncio.sleep(5)
    with refused("OPERATION_CONFLICT", "1 unreachable resource"):
        await set_policy(cluster, via=events.via, retention_ms=1_000, allow_data_loss=False)


@pytest.mark.longer
@with_api
async def test_the_replication_factor_of_new_and_existing_topics(cluster):
    def factor(name):
        return cluster.nodes[1].broker.catalog.topic_by_name(f"default/{name}").replication_factor

    await create(cluster, "old", "", replication_factor=1)
    await set_policy(cluster, "^scratch", name="one", priority=1, replication_factor=1)
    await create(cluster, "scratch", "")
    await declared(cluster, "scratch-queue")
    await set_policy(cluster, replication_factor=5)
    await create(cluster, "new", "", replication_factor=1)
    await asyncio.sleep(10)
    assert [*map(factor, ("old", "new", "scratch", "scratch-queue"))] == [3, 3, 1, 1]
    assert (await effective(cluster, topic="old"))["replication_factor"][0] == 3
    await create(cluster, "old", "", replication_factor=1)  # Its program starts again.
    with refused("BAD_CONFIG", "a policy requires 3"):
        request = admin.AlterTopicRequest(name="old", config={"replication_factor": 2})
        await api_of(cluster).admin.alter_topic(request, ANYONE)


@with_api(nodes=1)
async def test_an_alternate_exchange(cluster):
    async def publish(value):
        request = routing.PublishRequest(exchange="amq.direct", records=[Record(value=value)])
        await api_of(cluster).routing.publish(request, ANYONE)

    queue = await declared(cluster, "unroutable")
    await bind(cluster, "amq.fanout", queue.name)
    await publish(b"before")
    await set_policy(cluster, "direct", alternate_exchange="amq.fanout")
    await publish(b"under the policy")
    assert await effective(cluster, exchange="amq.direct") == {
        "alternate_exchange": ("amq.fanout", "POLICY")
    }
    await delete_policy(cluster)
    await publish(b"after")
    assert await queue.values() == [b"under the policy"]


@with_api(nodes=1)
async def test_a_policy_is_replaced_only_as_it_was_read(cluster):
    api = api_of(cluster).policies
    seen = (await set_policy(cluster, length_max=1)).policy
    edit = request_for(length_max=2)
    edit.expected.CopyFrom(seen)
    for _ in range(2):  # A request may be repeated.
        await api.set_policy(edit, ANYONE)
    await set_policy(cluster, length_max=1, delivery_limit=7)
    with refused("OPERATION_CONFLICT"):
        await api.set_policy(edit, ANYONE)
    with refused("ALREADY_EXISTS"):
        await api.set_policy(pb.SetPolicyRequest(policy=seen, must_be_new=True), ANYONE)
    await delete_policy(cluster)
    with refused("OPERATION_CONFLICT"):
        await api.set_policy(edit, ANYONE)
    assert await listed(cluster) == []
