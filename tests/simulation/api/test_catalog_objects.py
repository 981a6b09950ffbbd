"""Tests catalog objects, protocol data and advertised addresses, which machine version 7 added."""

import asyncio
from dataclasses import replace

import zstandard

from cluster import features
from node.api.queues import QueueSpec
from node.api.records import WireProtocol, encode_batch, payload_of, protocol_data
from node.metadata.objects.model import OBJECT_BYTES_MAX
from node.rpc.errors import RequestRefused
from node.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import CODEC_ZSTD, Record, RecordBatch, RecordList
from tests.simulation.api.adapters import ANYONE, api_of, receive, simulate, simulated, stored
from tests.simulation.api.secured import QUEUE, TOPIC, refused, root, secured

TAGGED = Record(value=b"job", protocol_data=protocol_data(WireProtocol.SQS, b"id"))


async def endpoints(cluster):
    await asyncio.sleep(3)
    response = await api_of(cluster).admin.get_cluster(admin.GetClusterRequest(), ANYONE)
    return {node.node_id: dict(node.protocol_endpoints) for node in response.nodes}


async def restart(cluster, node_id, **endpoints):
    cluster.service_options = replace(cluster.service_options, protocol_endpoints=endpoints)
    await cluster.nodes[node_id].crash()
    cluster.nodes[node_id].start()


@simulated
async def test_compare_and_set_loses_no_update_and_objects_survive_checkpoints(cluster):
    async def count(objects):
        done = 0
        while done < 20:
            old = await objects.get("counter", "c", ANYONE)
            value, revision = (old.value + b"x", old.revision) if old else (b"x", 0)
            try:
                await objects.put("counter", "c", value, ANYONE, revision=revision)
                done += 1
            except RequestRefused as failure:
                reason = failure.reason
                assert reason == "OPERATION_CONFLICT"

    await asyncio.gather(*(count(api_of(cluster, n).objects) for n in cluster.nodes))
    await restart(cluster, 1)
    objects = api_of(cluster).objects
    await cluster.until(lambda: cluster.nodes[1].broker.catalog.objects, "the restart")
    last = await objects.get("counter", "c", ANYONE, fresh=True)
    assert last.value == b"x" * 60
    with refused("OPERATION_CONFLICT"):
        await objects.delete("counter", "c", ANYONE, revision=last.revision - 1)
    assert await objects.delete("counter", "c", ANYONE, revision=last.revision)
    assert not await objects.delete("counter", "c", ANYONE)
    assert (await objects.put("counter", "c", b"", ANYONE)).revision > last.revision


@simulated
async def test_a_hit_needs_no_controller_and_a_miss_is_never_guessed(cluster):
    objects = api_of(cluster).objects
    await objects.put("tag", "a", b"1", ANYONE)
    assert await api_of(cluster, 2).objects.get("tag", "a", ANYONE)
    for kind, name, value in (("queue", "a", b""), ("A", "a", b""), ("tag", "a", bytes(1 << 17))):
        with refused("BAD_REQUEST"):
            await objects.put(kind, name, value, ANYONE)
    with refused("BAD_NAME"):
        await objects.put("tag", "a:b", b"", ANYONE)
    await objects.put("tag", "large", bytes(OBJECT_BYTES_MAX), ANYONE)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(10)
    assert (await objects.get("tag", "a", ANYONE)).value == b"1"
    with refused("NO_LEADER"):
        await objects.get("tag", "b", ANYONE)
    with refused("NO_LEADER"):
        await api_of(cluster).queues.find("b", ANYONE)


@secured
async def test_an_object_has_the_rights_and_the_lifetime_of_its_topic(setup):
    objects = setup.api.objects
    owner = await setup.user("owner", "admin shop/jobs*")
    worker = await setup.user("worker", f"consume {TOPIC} queue")
    outsider = await setup.user("outsider", "admin shop/jobs.a")
    await objects.put("tag", "shop/jobs.a", b"", owner(), topic=TOPIC)
    await objects.put("tag", "shop/jobs.b", b"", owner(), **QUEUE)
    await objects.put("tag", "shop/jobs.c", b"", owner(), topic=TOPIC, subscription="other")
    await objects.put("tag", "shop/jobs.d", b"", owner())

    async def names(who, **filters):
        context = replace(who(), namespace="shop")
        return "".join(entry.name[-1] for entry in await objects.list("tag", context, **filters))

    assert [await names(who) for who in (owner, worker, outsider)] == ["abcd", "ab", ""]
    assert (await names(owner, topic="jobs"), await names(owner, prefix="jobs.d")) == ("abc", "d")
    for call in (
        objects.get("tag", "shop/jobs.c", worker()),
        objects.get("tag", "shop/jobs.a", outsider()),
        objects.put("tag", "shop/jobs.a", b"", outsider()),
        objects.delete("tag", "shop/jobs.a", outsider()),
        objects.put("tag", "shop/jobs.b", b"", worker(), **QUEUE),
        objects.put("tag", "shop/other", b"", owner(), topic=TOPIC),
    ):
        with refused("PERMISSION_DENIED"):
            await call
    request = admin.DeleteSubscriptionRequest(topic=TOPIC, name="queue")
    await setup.manage.admin.delete_subscription(request, root())
    assert await names(owner) == "acd"
    await setup.manage.admin.delete_topic(admin.DeleteTopicRequest(name=TOPIC), root())
    assert await names(owner) == "d"
    with refused("TOPIC_NOT_FOUND"):
        await objects.put("tag", "shop/jobs.a", b"", owner(), topic=TOPIC)


@simulated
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


def test_nothing_new_is_stored_until_the_last_node_is_upgraded():
    def prepare(cluster):
        cluster.nodes[3].machine_version_max = features.PROTOCOLS - 1
        cluster.service_options = replace(
            cluster.service_options, protocol_endpoints={"sqs": "a:1"}
        )

    async def scenario(cluster):
        api = api_of(cluster)
        await api.admin.create_topic(admin.CreateTopicRequest(name="old"), ANYONE)
        config = {"kind": "SUBSCRIPTION_KIND_QUEUE"}
        request = admin.CreateSubscriptionRequest(topic="old", name="queue", config=config)
        await api.admin.create_subscription(request, ANYONE)

        def calls():
            produce = ReceivedProduce(wire.ProduceRequest(topic="old"), encode_batch([TAGGED]))
            yield api.publish(produce, ANYONE)
            yield api.publisher.publish("old", [TAGGED], ANYONE)
            yield api.queues.find("old", ANYONE)
            yield api.queues.list(ANYONE)
            yield api.queues.declare("new", QueueSpec(), ANYONE)
            yield api.queues.delete("new", ANYONE)
            yield api.objects.put("tag", "a", b"", ANYONE)
            yield api.objects.get("tag", "a", ANYONE)

        for call in calls():
            with refused("FEATURE_NOT_ENABLED"):
                await call
        assert await endpoints(cluster) == {1: {}, 2: {}, 3: {}}
        cluster.nodes[3].machine_version_max = features.PROTOCOLS
        await restart(cluster, 3, sqs="c:3")
        await asyncio.sleep(5)
        for call in calls():
            await call
        assert list((await stored(api, "old")).values()) == [TAGGED] * 2
        assert await endpoints(cluster) == {1: {"sqs": "a:1"}, 2: {"sqs": "a:1"}, 3: {"sqs": "c:3"}}
        await restart(cluster, 2)
        await restart(cluster, 3, sqs="c:4")
        await asyncio.sleep(5)
        assert await endpoints(cluster) == {1: {"sqs": "a:1"}, 2: {}, 3: {"sqs": "c:4"}}

    simulate(scenario, prepare=prepare)
