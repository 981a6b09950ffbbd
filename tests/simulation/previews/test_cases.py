"""Previews and orders of changes that the generated deployments reach rarely or never."""

import asyncio

import pytest

from node.base.impact_text import described_loss
from node.cli.definitions.source import DefinitionsSource
from node.messaging.policies import losses
from node.protocols.definitions import ordering
from tests.conformance.delivery_backends import with_client
from tests.simulation.definitions.harness import Operator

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


async def impact_of(root, **settings):
    policies = root.client.policies
    return (await policies.set_policy("p", "work", validate_only=True, **settings)).impact


async def lengths(root, *names):
    await asyncio.sleep(2)
    return [(await root.client.routing.get_queue(name)).ready_messages for name in names]


async def apply_unasked(root, text):
    await DefinitionsSource(text.encode(), "file").apply_without_loss(root.client)


@with_backlog
async def test_each_message_is_routed_by_its_own_key(root):
    impact = await impact_of(root, message_ttl_ms=1_000, dead_letter_exchange="dead")
    assert (impact.deleted_messages, impact.dead_lettered_messages) == (2, 3)
    limit = {"length_max": 2, "dead_letter_exchange": "dead"}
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
    assert {one.queue: one.deleted_messages for one in impact.resources} == {"work": 2, "failed": 2}


@with_backlog
async def test_a_backlog_that_is_too_large_gets_an_upper_bound(root, *, monkeypatch):
    route = {"dead_letter_exchange": "dead", "dead_letter_routing_key": "bound"}
    assert not (await impact_of(root, length_max=1, **route)).may_delete_data
    monkeypatch.setattr(losses, "WORK_US_MAX", 20)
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
