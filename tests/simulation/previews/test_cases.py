"""Previews and orders of changes that the generated deployments reach rarely or never."""

import asyncio

import pytest

from node.base.impact_text import described_loss
from node.definitions.preview import ordering
from node.definitions.rabbitmq.report import ImportReport
from node.definitions.source import DefinitionsSource
from node.messaging.policies import destinations, losses
from quorumq.v1 import queues_pb2 as pb
from tests.conformance.delivery_backends import with_client
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.definitions.harness import Operator
from tests.simulation.policies import harness
from tests.simulation.previews.site import import_file
from tests.work_clock import TICK_NS

pytestmark = pytest.mark.longer

WORK = """
queues: [{name: work, priority_max: 5}, {name: failed}]
exchanges: [{name: dead, type: direct}]
bindings: [{source: amq.fanout, queue: work}, {source: dead, queue: failed, routing_key: bound}]
"""


@with_client(nodes=1).extend
async def with_backlog(cluster, client):
    """Of the five messages in `work`, the exchange `dead` has a route for the first three."""
    root = Operator(cluster, client, None)
    await root.apply(WORK)
    for key, priority in [("bound", 0)] * 3 + [("other", 1)] * 2:
        await client.routing.publish("amq.fanout", b"job", routing_key=key, priority=priority)
    await asyncio.sleep(2)
    yield (root,)


DROPPING = {"dead_letter_exchange": "dead", "dead_letter_strategy": "at-most-once"}


async def impact_of(root, **settings):
    policies = root.client.policies
    return (await policies.set_policy("p", "work", validate_only=True, **settings)).impact


async def lengths(root, *names):
    await asyncio.sleep(2)
    return [(await root.client.routing.get_queue(name)).ready_messages for name in names]


async def apply_unasked(root, text):
    await DefinitionsSource.parse(text.encode(), "file").apply_without_loss(root.client)


@with_backlog
async def test_each_message_is_routed_by_its_own_key(root):
    impact = await impact_of(root, message_ttl_ms=1_000, **DROPPING)
    assert (impact.deleted_messages, impact.dead_lettered_messages) == (2, 3)
    limit = {"length_max": 2, **DROPPING}
    impact = await impact_of(root, **limit)
    assert (impact.deleted_messages, impact.dead_lettered_messages) == (2, 1)
    await root.client.policies.set_policy("p", "work", allow_data_loss=True, **limit)
    assert await lengths(root, "work", "failed") == [2, 1]


@with_backlog
async def test_a_native_policy_announces_the_backlog_that_rabbitmqs_had_spared(root):
    policies = root.client.policies
    await policies.set_policy("p", "work", matching="rabbitmq", message_ttl_ms=1_000)
    for ttl_ms, deleted in ((1_000, 5), (1_500, 5), (60_000, 0)):
        assert (await impact_of(root, message_ttl_ms=ttl_ms)).deleted_messages == deleted
    assert await lengths(root, "work") == [5]
    await policies.set_policy("p", "work", message_ttl_ms=1_000, allow_data_loss=True)
    assert await lengths(root, "work") == [0]


@with_backlog
async def test_messages_that_dead_letters_displace_count(root):
    await root.apply("queues: [{name: failed, length_max: 4}]")
    for _ in range(3):
        await root.client.send("failed", b"older")
    impact = await impact_of(root, message_ttl_ms=1_000, dead_letter_exchange="dead")
    assert {one.queue: one.deleted_messages for one in impact.resources} == {"work": 0, "failed": 2}


@with_backlog
async def test_a_backlog_that_is_too_large_gets_an_upper_bound(root, *, monkeypatch):
    route = {**DROPPING, "dead_letter_routing_key": "bound"}
    assert not (await impact_of(root, length_max=1, **route)).may_delete_data
    monkeypatch.setattr(losses, "WORK_NS_MAX", TICK_NS)
    impact = await impact_of(root, length_max=1, **route)
    assert impact.may_delete_data
    assert described_loss(impact).startswith("deletes up to 4 messages")
    assert not (await impact_of(root, length_max=5, message_ttl_ms=60_000)).may_delete_data


@with_backlog
async def test_a_file_is_previewed_as_a_whole_and_places_its_new_target(root):
    text = """
    queues: [{name: work, priority_max: 5, dead_letter_exchange: new}, {name: kept}]
    exchanges: [{name: new, type: fanout}]
    bindings: [{source: new, queue: kept}]
    policies:
      - {name: brief, pattern: work, priority: 1, settings: {message_ttl_ms: 1s}}
      - {name: placed, pattern: kept, settings: {placement: dedicated}}
    """
    await apply_unasked(root, text)
    assert await lengths(root, "work", "kept") == [0, 5]
    assert not root.cluster.nodes[1].broker.catalog.topic_by_name("default/kept").is_shared


@with_backlog
async def test_changes_that_are_harmless_alone_announce_their_joint_loss(root):
    await root.apply("queues: [{name: work, priority_max: 5, overflow: reject_publish}]")
    text = """
    queues: [{name: work, priority_max: 5}]
    policies: [{name: short, pattern: work, settings: {length_max: 1}}]
    """
    ((_, loss),) = (await root.compare(text)).planner.losses
    assert loss.impact.deleted_messages == 4
    await root.apply(text)
    assert await lengths(root, "work") == [1]


@with_backlog
async def test_without_a_joint_preview_a_policy_still_waits_for_bindings(root, *, monkeypatch):
    monkeypatch.setattr(ordering, "PREVIEWED_CALLS_MAX", 1)
    await root.apply("""
    bindings: [{source: dead, queue: failed, routing_key: other}]
    policies: [{name: p, pattern: work, settings: {length_max: 0, dead_letter_exchange: dead}}]
    """)
    assert await lengths(root, "work", "failed") == [0, 5]


@with_backlog
async def test_pruning_removes_only_replaced_or_obsolete_routes_of_dead_letters(root):
    await root.apply("""
    queues: [{name: mail}, {name: mail.failed}, {name: rest}]
    bindings:
      - {source: dead, queue: mail.failed, routing_key: mail}
      - {source: dead, queue: rest, routing_key: other}
    """)
    text = WORK.replace("failed", "parked").replace("5}", "5, dead_letter_exchange: dead}")
    removed = {one for one in await root.apply(text, prunes=True) if "removed queue" in one}
    assert removed == {f"removed queue {name}" for name in ("failed", "mail", "mail.failed")}


TO_TARGET = {"dead_letter_exchange": "", "dead_letter_routing_key": "target"}


@with_backlog
async def test_only_a_destination_that_is_shown_to_keep_letters_needs_no_confirmation(root):
    for name, config, doubt in (
        ("plain", {}, ""),
        ("quorum", {"shows_delivery_count": True, "delivery_limit": 20, "ack_timeout_ms": 9}, ""),
        ("sorted", {"priority_max": 3, "single_active_consumer": True, "selector": "TRUE"}, ""),
        ("history", {"stream": True}, ""),
        ("small", {"stream": True, "length_bytes_max": 1 << 20}, "retention_bytes"),
        ("recent", {"stream": True, "retention_ms": 60_000}, "retention_ms"),
        ("passing", {"auto_delete": True}, "auto_delete"),
    ):
        await root.client.routing.declare_queue(name, config=pb.QueueConfig(durable=True, **config))
        route = {"dead_letter_exchange": "", "dead_letter_routing_key": name}
        impact = await impact_of(root, length_max=1, **route)
        if doubt:
            assert described_loss(impact).startswith("deletes up to 4 messages")
            assert doubt in impact.warnings[0]
        else:
            assert (impact.dead_lettered_messages, impact.may_delete_data) == (4, False), name


@with_amqp(nodes=1)
async def test_an_exclusive_queue_is_not_shown_to_keep_letters(cluster):
    await (await cluster.channel()).declare("target", exclusive=True)
    await (await declared(cluster, "work")).publish(*numbers(5))
    impact = await harness.impact_of(cluster, "work", length_max=1, **TO_TARGET)
    assert described_loss(impact).startswith("deletes up to 4 messages")


@with_backlog
async def test_a_setting_that_nobody_has_listed_is_not_evaluated(root, *, monkeypatch):
    await root.client.routing.declare_queue("target", priority_max=3)
    assert not (await impact_of(root, length_max=1, **TO_TARGET)).may_delete_data
    listed = destinations._HARMLESS_FOR_QUEUES - {"priority_max"}
    monkeypatch.setattr(destinations, "_HARMLESS_FOR_QUEUES", listed)
    assert (await impact_of(root, length_max=1, **TO_TARGET)).deleted_messages == 4


@pytest.mark.parametrize("work_ns_max", [losses.WORK_NS_MAX, TICK_NS], ids=["read", "unread"])
@with_client(nodes=1)
async def test_a_dead_letter_topic_is_a_destination_too(
    cluster, client, *, monkeypatch, work_ns_max
):
    root = Operator(cluster, client, None)
    monkeypatch.setattr(losses, "WORK_NS_MAX", work_ns_max)
    await client.admin.create_topic("work")
    await client.admin.create_subscription("work", "jobs", kind="queue", dead_letter_topic="dead")
    await Declared(cluster, "work").publish(*numbers(5), key=b"same")
    consumed = {"retention_consumed": True}
    aged = {"retention_ms": 60_000}
    for storage, reader, is_kept in (
        ({}, {"filter": "key == 'other'"}, True),
        (consumed, {}, True),
        (consumed, {"filter": "key == 'other'"}, False),
        (aged, {}, False),
        (aged | {"retention_keeps_backlog": True}, {}, True),
        ({"compaction": True}, {}, True),
        ({"compaction": True}, None, False),
    ):
        await client.admin.create_topic("dead", **storage)
        if reader is not None:
            await client.admin.create_subscription("dead", "review", kind="queue", **reader)
        assert (await impact_of(root, length_max=1)).may_delete_data != is_kept, (storage, reader)
        await client.admin.delete_topic("dead")
    await client.admin.create_topic("dead", **aged)
    for source_ms, is_kept in ((60_000, True), (60_001, False)):
        await client.admin.alter_topic("work", retention_ms=source_ms)
        assert (await impact_of(root, length_max=1)).may_delete_data != is_kept


@with_backlog
async def test_a_filter_drops_even_letters_that_are_sent_at_least_once(root):
    await root.client.routing.declare_queue("target", config=pb.QueueConfig(selector="a = 1"))
    waiting = {"overflow": "reject-publish", "dead_letter_strategy": "at-least-once"}
    impact = await impact_of(root, message_ttl_ms=1_000, **waiting, **TO_TARGET)
    assert impact.deleted_messages == 5


@with_backlog
async def test_a_policy_reaches_the_queue_that_the_first_jms_letter_creates(root):
    route = {"dead_letter_exchange": "", "dead_letter_routing_key": "ActiveMQ.DLQ"}
    assert not (await impact_of(root, length_max=1, **route)).may_delete_data
    await root.client.policies.set_policy("cap", "DLQ", length_max=1)
    assert (await impact_of(root, length_max=1, **route)).deleted_messages == 4


@with_client(nodes=1)
async def test_records_that_dead_letters_displace_from_a_stream_count(cluster, client):
    config = pb.QueueConfig(durable=True, stream=True, length_bytes_max=1 << 20)
    await client.routing.declare_queue("target", config=config)
    await client.routing.declare_queue("work")
    for _ in range(10):
        await client.send("target", bytes(100_000))
    await client.send("work", bytes(500_000))
    impact = await impact_of(Operator(cluster, client, None), length_max=0, **TO_TARGET)
    assert {one.queue or one.topic: one.deleted_messages for one in impact.resources} == {
        "work": 1,
        "default/target": 5,
    }


@with_backlog
async def test_a_file_gives_its_policies_to_a_new_stream(root):
    text = """
    queues: [{name: target, type: stream}]
    policies:
      - {name: small, pattern: target, target: queues, settings: {retention_ms: 1h}}
      - name: short
        pattern: work
        settings: {length_max: 1, dead_letter_exchange: "", dead_letter_routing_key: target}
    """
    ((_, loss),) = (await root.compare(text)).planner.losses
    assert loss.impact.deleted_messages == 4


@with_client(nodes=1)
async def test_a_limit_counts_the_letters_that_are_on_their_way(cluster, client):
    await client.routing.declare_queue("work")
    await client.routing.declare_queue("target")
    await Declared(cluster, "work").publish(*numbers(3_000))
    await client.policies.set_policy("p", "work", length_max=0, **TO_TARGET)
    checked = await client.policies.set_policy(
        "cap", "target", length_max=2_999, validate_only=True
    )
    assert checked.impact.deleted_messages == 1


def rabbitmq_policy(name, pattern, priority, definition):
    return {"name": name, "pattern": pattern, "priority": priority, "definition": definition}


async def left_out_by_import(root, file):
    """Returns the names that an import omits, which its dry run must have announced."""
    announced = await import_file(root.client, file, is_dry_run=True)
    outcome = await import_file(root.client, file, is_dry_run=False)
    assert ImportReport(outcome).counts() == ImportReport(announced).counts()
    assert sorted(ImportReport(outcome).findings) == sorted(ImportReport(announced).findings)
    return {item.name for item, _ in outcome.planner.losses}


@pytest.mark.parametrize("steps", [ordering._STEPS_PER_STAGE_MAX, 1])
@with_backlog
async def test_an_import_omits_what_loses_together_with_the_rest(root, *, monkeypatch, steps):
    monkeypatch.setattr(ordering, "_STEPS_PER_STAGE_MAX", steps)
    route = {"dead-letter-exchange": "", "dead-letter-routing-key": "target"}
    policies = [
        rabbitmq_policy("short", "^work$", 2, {"max-length": 1, **route}),
        rabbitmq_policy("cap", ".*", 1, {"max-length": 2}),
        rabbitmq_policy("unrelated", "^mail", 0, {"max-length": 2}),
    ]
    file = {"queues": [{"name": "target"}], "policies": policies}
    assert "cap" in await left_out_by_import(root, file)
    assert "unrelated" in [one.name for one in await root.client.policies.list_policies()]
    assert sum(await lengths(root, "work", "target")) == 5


@with_backlog
async def test_an_import_omits_a_binding_that_releases_letters_into_a_short_queue(root):
    waiting = {"overflow": "reject-publish", "dead_letter_strategy": "at-least-once"}
    await root.client.policies.set_policy(
        "p", "work", message_ttl_ms=0, dead_letter_exchange="amq.topic", **waiting
    )
    await asyncio.sleep(2)
    ends = {"destination": "target", "destination_type": "queue", "routing_key": "#"}
    file = {
        "queues": [{"name": "target", "arguments": {"x-max-length": 1}}],
        "bindings": [{"source": source, **ends} for source in ("amq.topic", "amq.direct")],
    }
    assert await left_out_by_import(root, file) == {"amq.topic -> target (#)"}
    assert await lengths(root, "target") == [0]
