"""Checks transactions that publish through exchanges."""

import asyncio

import pytest

from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.ledger import NO_INPUTS
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, with_api
from tests.simulation.api.secured import refused
from tests.simulation.coordinator.harness import ABORT, COMMIT, Client, aborted
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import OwningConnection, RecordingReceiver


def publish(exchange, *values, key="", **fields):
    listed = [Record(subject=key, value=value, **fields) for value in values]
    return [routing.PublishRequest(exchange=exchange, records=listed)]


@with_api(nodes=1)
async def test_every_bound_queue_gets_its_copies_or_none_does(cluster):
    client, caller = Client(cluster), RoutingCaller(cluster)
    await caller.exchange("events")
    await caller.queues("wide")
    await caller.queues("short", length_max=2, overflow=queues.QUEUE_OVERFLOW_REJECT_PUBLISH)
    await client.topics("picky", queue="queue", record_bytes_max=100)
    for name in "wide", "short", "picky":
        await caller.bind("events", name)
    large = bytes(200)
    await client.run(publishes=publish("events", b"1", b"1"), end=COMMIT)
    with aborted("QUOTA", "maximum length"):
        await client.run(publishes=publish("events", b"2"), number=2, end=COMMIT)
    await client.run(publishes=publish("", b"3", key="wide"), number=3)
    await client.run(number=3, end=ABORT)
    for reason, publishes in [
        ("RECORD_TOO_LARGE", publish("", large, key="picky")),
        ("RECORD_TOO_LARGE", publish("events", large)),
        ("TOPIC_NOT_FOUND", publish("", b"4", key="missing")),
        ("TOPIC_NOT_FOUND", publish("amq.direct", b"4", key="unbound")),
        ("EXCHANGE_NOT_FOUND", publish("missing", b"4")),
        ("BAD_REQUEST", publish("events", b"4", dedup_id="id")),
    ]:
        with refused(reason):
            await client.run(publishes=publishes, number=4, end=COMMIT)
    publisher = await client.api.routing.open_publisher(ANYONE)
    route = await publisher.resolve("", ("wide",), tuple)
    buffered = [RoutedMessage(route, Record(value=b"5").SerializeToString())] * 1_500
    await client.api.transactions.commit_buffered(publisher, buffered, NO_INPUTS, ANYONE)
    publisher.close()
    assert await client.values("wide") == [b"1", b"1", *[b"5"] * 1_500]
    assert await client.values("short") == await client.values("picky") == [b"1", b"1"]


@pytest.mark.longer
@with_api
async def test_an_exclusive_queue_gets_its_copies_after_a_commit_through_any_node(cluster):
    receiver = await RecordingReceiver.of(await OwningConnection(cluster, 3).declare("mine"))
    first, second = Client(cluster, 1), Client(cluster, 2)
    for number, end in (1, ABORT), (2, COMMIT):
        await first.run(publishes=publish("", b"%d" % number, key="mine"), number=number)
        await asyncio.sleep(0.5)
        assert receiver.values == []
        await second.run(number=number, step=1, end=end)
    await cluster.until(lambda: receiver.values, "the copy")
    for _ in range(2):
        await first.run(publishes=publish("", b"3", key="mine"), number=3, end=COMMIT)
    await asyncio.sleep(1)
    assert receiver.values == [b"2", b"3"]


@with_api(nodes=1)
async def test_each_message_counts_once_as_routed_or_unroutable(cluster):
    client, counters = Client(cluster), cluster.nodes[1].broker.counters
    await RoutingCaller(cluster).queues("jobs")
    receiver = await RecordingReceiver.of(await OwningConnection(cluster, 1).declare("mine"))
    publishes = [publish("", b"1", key=name)[0] for name in ("jobs", "mine")]
    publishes += publish("amq.topic", b"1", key="nobody.listens")
    await client.run(publishes=publishes, end=COMMIT)
    await cluster.until(lambda: receiver.values, "the copy")
    assert (counters.routed_messages, counters.unroutable_messages) == (2, 1)
