"""Checks that the protocols create shared topics, report their limits, and move them."""

import pytest

from node.protocols.activemq.destinations.errors import DestinationError
from node.store.metadata.shared import apply, model
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.destinations.harness import DLQ, with_destinations
from tests.simulation.kafka import admin as kafka_admin
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, produce
from tests.simulation.kafka.test_placement import grow, settled
from tests.simulation.redis.harness import ErrorReply, with_redis
from tests.simulation.shared.admin import Call, admin_of, topic_of
from tests.simulation.sqs.harness import FIFO, Sqs, fails

LIMIT = "shared_topics_max of 1"


@pytest.fixture
def one_topic_at_most(monkeypatch):
    for module in apply, model:
        monkeypatch.setattr(module, "SHARED_TOPICS_MAX", 1)


@with_destinations
async def test_the_queues_and_topics_of_amqp_sqs_and_jms_are_shared(cluster):
    channel, jms, sqs = await cluster.channel(), cluster.jms(), Sqs(cluster)
    quorum = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
    await channel.declare("classic")
    await channel.declare("quorum", quorum, durable=True)
    await sqs.call("CreateQueue", QueueName="standard")
    await sqs.call("CreateQueue", QueueName="ordered.fifo", Attributes=FIFO)
    await jms.subscribe("topic://t")
    await jms.send("topic://t", "late", properties={"AMQ_SCHEDULED_DELAY": 60_000})
    for name in "jobs", DLQ:
        await jms.send(f"queue://{name}", "now")
    catalog = cluster.brokers()[0].catalog
    assert catalog.topics() == []
    assert catalog.shared.counters.topics == 8


@with_destinations
async def test_amqp_sqs_and_jms_name_the_limit(cluster, *, one_topic_at_most):
    channel = await cluster.channel()
    await channel.declare("first")
    with pytest.raises(ClosedByServer) as closed:
        await channel.declare("second")
    assert LIMIT in closed.value.text
    with fails("OverLimit", LIMIT):
        await Sqs(cluster).call("CreateQueue", QueueName="second")
    with pytest.raises(DestinationError, match=LIMIT):
        await cluster.jms().send("queue://second", "now")


@with_redis(nodes=1)
async def test_redis_names_the_limit(cluster, *, one_topic_at_most):
    client = cluster.connect()
    await client.call("XADD", "first", "*", "f", "v")
    with pytest.raises(ErrorReply, match=LIMIT):
        await client.call("XADD", "second", "*", "f", "v")


@pytest.mark.longer
@pytest.mark.parametrize("change", ["partitions", "compaction", "replicas", "factor"])
@with_kafka
async def test_kafka_moves_a_shared_topic_when_it_has_to(cluster, *, change):
    client, name = cluster.connect(), f"default/{TOPIC}"
    request = pb.CreateTopicRequest(name=name, config={"placement": pb.PLACEMENT_SHARED})
    await admin_of(cluster).topics.create_topic(request, Call())
    assert await produce(client, batch_of(b"a")) == 0
    (nodes,) = await settled(client)
    compact = ("cleanup.policy", 0, "compact")
    assert await kafka_admin.alter(client, compact, validate_only=True) == 0
    assert await kafka_admin.reassign(client, {0: nodes}) == [0]
    assert topic_of(cluster, name).is_shared
    if change == "partitions":
        assert await grow(client, 2) == 0
        assert len(await settled(client)) == 2
    elif change == "compaction":
        assert await kafka_admin.alter(client, compact) == 0
        assert (await kafka_admin.overrides(client))["cleanup.policy"] == "compact"
    else:
        wanted = nodes[::-1] if change == "replicas" else nodes[:1]
        assert await kafka_admin.reassign(client, {0: wanted}) == [0]
        assert await settled(client) == [wanted]
    topic = topic_of(cluster, name)
    assert not topic.is_shared
    await cluster.until(lambda: cluster.leader(topic.group_ids[0]), "a leader")
    assert cluster.leader(topic.group_ids[0]).store.machine.next_offset == 1
