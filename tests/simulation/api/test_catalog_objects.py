"""Tests catalog objects, protocol data and advertised addresses, which machine version 7 added."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest
import zstandard

from node.api.queues.calls import QueueSpec
from node.api.records import WireProtocol, payload_of, protocol_data
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.produce_request import ReceivedProduce
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import OBJECT_BYTES_MAX
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import CODEC_ZSTD, Record, RecordBatch, RecordList
from tests.simulation.api.adapters import ANYONE, api_of, receive, stored, with_api
from tests.simulation.api.secured import refused

TAGGED = Record(value=b"job", protocol_data=protocol_data(WireProtocol.SQS, b"id"))


async def endpoints(cluster):
    await asyncio.sleep(3)
    response = await api_of(cluster).admin.get_cluster(admin.GetClusterRequest(), ANYONE)
    return {node.node_id: dict(node.protocol_endpoints) for node in response.nodes}


async def restart(cluster, node_id, **endpoints):
    cluster.service_options = replace(cluster.service_options, protocol_endpoints=endpoints)
    await cluster.nodes[node_id].crash()
    cluster.nodes[node_id].start()


class Objects:
    """Uses the object store of one node for objects of kind `tag` in the default namespace."""

    def __init__(self, cluster, node_id=1):
        self._store = cluster.nodes[node_id].services._objects

    async def get(self, name, *, fresh=False):
        return await self._store.get("tag", f"default/{name}", Deadline(HOLD_S), fresh=fresh)

    async def update(self, name, change, kind="tag", **owner):
        """Replaces the value by `change(value)`, where a missing object has an empty one."""
        name = f"default/{name}"

        def make(request_id):
            old = self._store.catalog.object_by_name(kind, name)
            value, revision = (old.value, old.revision) if old else (b"", 0)
            fields = {"value": change(value), "revision": revision, "request_id": request_id}
            return PutObject(kind=kind, name=name, **fields, **owner)

        return await self._store.write(make, Deadline(HOLD_S))

    async def put(self, name, value=b"", **options):
        return await self.update(name, lambda _: value, **options)

    async def delete(self, name):
        find = partial(self._store.catalog.object_by_name, "tag", f"default/{name}")
        return await self._store.delete(find, Deadline(HOLD_S))


@pytest.mark.exhaustive
@with_api
async def test_compare_and_set_loses_no_update_and_objects_survive_checkpoints(cluster):
    async def count(objects):
        for _ in range(20):
            await objects.update("c", lambda value: value + b"x")

    await asyncio.gather(*(count(Objects(cluster, n)) for n in cluster.nodes))
    await restart(cluster, 1)
    await cluster.until(lambda: cluster.nodes[1].broker.catalog.objects, "the restart")
    objects = Objects(cluster)
    last = await objects.get("c", fresh=True)
    assert last.value == b"x" * 60
    assert await objects.delete("c")
    assert not await objects.delete("c")
    assert (await objects.put("c")).revision > last.revision


@pytest.mark.longer
@with_api
async def test_a_hit_needs_no_controller_and_a_miss_is_never_guessed(cluster):
    objects = Objects(cluster)
    await objects.put("a", b"1")
    assert await Objects(cluster, 2).get("a")
    for name, kind in (("a", "A"), ("a:b", "tag")):
        with refused("BAD_NAME"):
            await objects.put(name, kind=kind)
    with refused("BAD_CONFIG"):
        await objects.put("large", bytes(OBJECT_BYTES_MAX + 1))
    await objects.put("large", bytes(OBJECT_BYTES_MAX))
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(10)
    assert (await objects.get("a")).value == b"1"
    with refused("NO_LEADER"):
        await objects.get("b")
    with refused("NO_LEADER"):
        await api_of(cluster).queues.find("b", ANYONE)


@pytest.mark.longer
@with_api
async def test_an_object_is_deleted_with_its_topic_or_subscription(cluster):
    api, objects = api_of(cluster), Objects(cluster)
    catalog = cluster.nodes[1].broker.catalog
    await api.admin.create_topic(admin.CreateTopicRequest(name="jobs"), ANYONE)
    topic = catalog.topic_by_name("default/jobs")
    await objects.put("a", topic_id=topic.topic_id)
    for name in "bc":
        config = {"kind": "SUBSCRIPTION_KIND_QUEUE"}
        request = admin.CreateSubscriptionRequest(topic="jobs", name=name, config=config)
        await api.admin.create_subscription(request, ANYONE)
        row = catalog.subscription_by_name(topic.number, name)
        await objects.put(name, topic_id=topic.topic_id, subscription_id=row.subscription_id)
    await objects.put("d")

    def names():
        return "".join(sorted(row.name[-1] for row in catalog.objects_of("tag")))

    assert names() == "abcd"
    request = admin.DeleteSubscriptionRequest(topic="jobs", name="b")
    await api.admin.delete_subscription(request, ANYONE)
    assert names() == "acd"
    await api.admin.delete_topic(admin.DeleteTopicRequest(name="jobs"), ANYONE)
    assert names() == "d"
    late = PutObject(
        kind="tag", name="default/a", value=b"", revision=0, topic_id=topic.topic_id, request_id=1
    )
    reply = await cluster.nodes[1].broker.cluster.controller.propose(late, timeout_ms=5_000)
    assert (reply.reason, names()) == ("STALE", "d")


@with_api(nodes=1)
async def test_protocol_data_survives_splitting_compression_dead_letters_and_redrive(cluster):
    api = api_of(cluster)
    await api.admin.create_topic(admin.CreateTopicRequest(name="dead"), ANYONE)
    spec = QueueSpec(
        topic_config=admin.TopicConfig(partitions=2),
        subscription_config=admin.SubscriptionConfig(dead_letter_topic="dead"),
    )
    queue, _ = await api.queues.declare("q", spec, ANYONE)
    records = [
        Record(key=b"%d" % n, priority=n % 2, dedup_id=str(n), protocol_data=b"\x01%d" % n)
        for n in range(8)
    ]
    body = RecordList(records=records).SerializeToString()
    batch = RecordBatch(
        record_count=8,
        compressed=zstandard.compress(body),
        codec=CODEC_ZSTD,
        uncompressed_bytes=len(body),
    )
    request = wire.ProduceRequest(topic="q")
    await api.publish(ReceivedProduce(request, batch.SerializeToString()), ANYONE)

    async def receive_all():
        received = []
        while len(received) < len(records):
            received += await receive(api, queue, 3)
        check(one.record for one in received)
        return [one.receipt for one in received]

    def check(found):
        pairs = sorted((record.key, payload_of(record, WireProtocol.SQS)) for record in found)
        assert pairs == [(record.key, record.key) for record in records]

    settlement = pb.Settlement(receipts=await receive_all(), dead_letter={})
    await api.settle(pb.AckRequest(settlements=[settlement]), ANYONE)
    await asyncio.sleep(3)
    check((await stored(api, "dead")).values())
    await api.admin.redrive(admin.RedriveRequest(dead_letter_topic="dead"), ANYONE)
    await receive_all()
    assert payload_of(Record(protocol_data=b"\x02id"), WireProtocol.SQS) is None


@pytest.mark.longer
def test_the_endpoints_of_a_node_follow_its_restarts():
    def prepare(cluster):
        cluster.service_options = replace(
            cluster.service_options, protocol_endpoints={"sqs": "a:1"}
        )

    async def scenario(cluster):
        await restart(cluster, 3, sqs="c:3")
        await asyncio.sleep(5)
        assert await endpoints(cluster) == {1: {"sqs": "a:1"}, 2: {"sqs": "a:1"}, 3: {"sqs": "c:3"}}
        await restart(cluster, 2)
        await restart(cluster, 3, sqs="c:4")
        await asyncio.sleep(5)
        assert await endpoints(cluster) == {1: {"sqs": "a:1"}, 2: {}, 3: {"sqs": "c:4"}}

    with_api.run(scenario, prepare=prepare)
