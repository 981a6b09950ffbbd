"""Tests which dead letters are counted and redriven, and where they return."""

import asyncio

import pytest

from cluster import features
from node.api.records import decode_delivery
from node.base.records.deaths import add_death
from node.store.metadata.topics.key_hashes import partition_of_key
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import bind, create, grow, hold, into, keyed, reject
from tests.simulation.consume.redrive_harness import FAILED, SUCCEEDED, begin, ended, redrive
from tests.simulation.old_state import upgrade


async def summary(cluster):
    request = admin.SummarizeDeadLettersRequest(dead_letter_topic="dead", list_letters=True)
    return await api_of(cluster).admin.summarize_dead_letters(request, ANYONE)


def groups(response):
    return [(one.source_topic, one.reason, one.record_count) for one in response.groups]


@with_api(nodes=1)
async def test_a_routed_letter_is_listed_and_returns_as_it_was(cluster):
    dead, source = await declared(cluster, "dead"), await declared(cluster, "a b", **into("dead"))
    source.name = (await source.info()).topic
    await bind(cluster, "amq.topic", "a b", key="#")
    records = [Record(subject="orders.new", value=value) for value in numbers(4)]
    request = routing.PublishRequest(exchange="amq.topic", records=records)
    await api_of(cluster).routing.publish(request, ANYONE)
    delivered = await source.get(4)
    await source.settle(delivered[:3], dead_letter={"reason": "rejected"})
    await source.settle(delivered[3:], dead_letter={"reason": "bad JSON"})
    await asyncio.sleep(1)
    await dead.settle(await dead.get(), ack={})
    listed = await summary(cluster)
    assert groups(listed) == [(source.name, "rejected", 2), (source.name, "bad JSON", 1)]
    assert [one.offset for one in listed.letters] == [1, 2, 3]
    assert (await redrive(cluster, dry_run=True)).steps_done == 3
    done = await redrive(cluster)
    assert (done.state, done.steps_done) == (SUCCEEDED, 3)
    assert await source.drain() == [one.record for one in delivered[1:]]
    assert await dead.values() == groups(await summary(cluster)) == []


def with_death(queue, value):
    """Returns a record with the header that earlier releases wrote."""
    record = Record(subject="dead", value=value)
    add_death(record, pb.Death(queue=queue, reason="DEATH_REASON_MAXLEN", routing_keys=[queue]))
    return record


@pytest.mark.longer
def test_letters_of_an_earlier_release_are_redriven_but_later_forgeries_are_not():
    async def scenario(cluster):
        dead, source = await declared(cluster, "dead"), await declared(cluster, **into("dead"))
        await dead.publish(with_death("q", b"old"), with_death("gone", b"old"))
        await upgrade(cluster)
        await asyncio.sleep(15)
        await dead.publish(with_death("q", b"forged"))
        listed = await summary(cluster)
        assert groups(listed) == [("default/q", "maxlen", 1), ("default/gone", "maxlen", 1)]
        assert listed.other_records == 1
        dry = await redrive(cluster, dry_run=True)
        assert (dry.state, dry.steps_done) == (FAILED, 1)
        assert "gone" not in str(dry)
        done = await redrive(cluster)
        assert (done.state, done.steps_done) == (FAILED, 1)
        assert "default/gone" in done.error.message
        assert await source.drain() == [Record(subject="q", value=b"old")]

    with_api.run(scenario, old_version=features.ROUTED_LETTERS - 1)


@pytest.mark.longer
@with_api(nodes=1)
async def test_purged_and_expired_letters_do_not_return(cluster):
    dead = await declared(cluster, "dead", message_ttl_ms=20_000)
    source = await declared(cluster, **into("dead"))
    for value in (b"purged", b"expired", b"left"):
        await source.publish(value)
        await reject(source, 1)
        await asyncio.sleep(25 if value == b"expired" else 1)
        if value == b"purged":
            await dead.api.queues.purge_queue(pb.PurgeQueueRequest(name="dead"), ANYONE)
    assert (await redrive(cluster)).steps_done == 1
    assert await source.values() == [b"left"]


@with_api(nodes=1)
async def test_a_late_subscription_settles_only_what_it_has_received(cluster):
    await create(cluster, "dead", "", partitions=1)
    await create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source, api = Declared(cluster, "q"), api_of(cluster)
    for value in (b"before", b"settled"):
        await source.publish(value)
        await reject(source, 1)
        await asyncio.sleep(1)
        config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE}
        request = admin.CreateSubscriptionRequest(topic="dead", name="review", config=config)
        await api.admin.create_subscription(request, ANYONE)
    assert (await redrive(cluster, dry_run=True)).steps_done == 2
    pull = messaging.PullRequest(topic="dead", subscription="review", request_id="1", max_records=5)
    (delivery,) = (await api.receive(pull, ANYONE)).deliveries
    await source.settle(decode_delivery(delivery), ack={})
    assert (await redrive(cluster)).steps_done == 1
    assert await source.values() == [b"before"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_keyed_letter_returns_to_the_partition_that_owns_its_key(cluster):
    await create(cluster, "dead", partitions=1)
    await create(cluster, "other", partitions=3)
    await create(cluster, "q", partitions=2, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*keyed(30))
    await reject(source, 30)
    await grow(cluster, "q", 3)
    await grow(cluster, "q", 5)
    moved = {"destination_topic": "other", "destination_subscription": "queue"}
    assert (await redrive(cluster, max_records=10, **moved)).steps_done == 10
    assert (await redrive(cluster)).steps_done == 20
    for name, count in (("q", 20), ("other", 10)):
        topic, placed = cluster.nodes[1].broker.catalog.topic_by_name(f"default/{name}"), []
        pull = messaging.PullRequest(
            topic=name, subscription="queue", request_id="1", max_records=100, wait_ms=3_000
        )
        while deliveries := (await source.api.receive(pull, ANYONE)).deliveries:
            for delivery in deliveries:
                delivered = decode_delivery(delivery)
                placed += [(delivery.partition, one.record.key) for one in delivered]
                await source.settle(delivered, ack={})
        assert len(placed) == count
        assert all(partition == partition_of_key(topic, key) for partition, key in placed)


@pytest.mark.longer
@with_api(nodes=1)
async def test_compaction_keeps_letters_at_their_source_and_in_their_topic(cluster):
    config = {"partitions": 1, "compaction": True, "compaction_lag_ms": 0}
    await create(cluster, "q", queue={"dead_letter_topic": "dead"}, **config)
    source = Declared(cluster, "q")
    await source.publish(*numbers(6), key=b"same")
    delivered = await source.get(6)
    await source.settle(delivered[::2], dead_letter={})
    await source.settle(delivered[1::2], ack={})
    await cluster.until(lambda: cluster.leader(source.group_id).store.machine.compacted, "a pass")
    await create(cluster, "dead", "", **config)
    await asyncio.sleep(11)
    dead = Declared(cluster, "dead")
    await dead.publish(b"old", b"new", key=b"same")
    await cluster.until(lambda: cluster.leader(dead.group_id).store.machine.compacted, "a pass")
    await asyncio.sleep(1)
    kept = await stored(api_of(cluster), "dead")
    assert [record.value for record in kept.values()] == [b"0", b"2", b"4", b"new"]
    assert (await redrive(cluster)).steps_done == 3
    assert await source.values() == [b"0", b"2", b"4"]


@with_api(nodes=1)
async def test_letters_that_are_on_their_way_back_follow_a_growth(cluster):
    await create(cluster, "dead", partitions=1)
    await create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*keyed(20))
    await reject(source, 20)
    await asyncio.sleep(1)
    hold(source)
    operation = await begin(cluster)
    redrives = cluster.leader(Declared(cluster, "dead").group_id).store.machine.redrives
    await cluster.until(lambda: redrives.departing, "departing letters")
    await grow(cluster, "q", 2)
    hold(source, 0)
    done = await ended(cluster, operation)
    assert (done.state, done.steps_done) == (SUCCEEDED, 20)
    topic = cluster.nodes[1].broker.catalog.topic_by_name("default/q")
    moved = sum(partition_of_key(topic, record.key) for record in keyed(20))
    ends = [cluster.leader(group_id).store.machine.next_offset for group_id in topic.group_ids]
    assert ends == [40 - moved, moved] != [40, 0]
