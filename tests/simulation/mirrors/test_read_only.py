"""Checks every protocol on a standby, on a source that hands over, and after a promotion."""

import asyncio
import logging
from dataclasses import replace

import pytest
from kafka.protocol.consumer import group as group_api
from kafka.protocol.metadata import MetadataRequest

from node.base.rpc.errors import ReadOnly
from node.base.work.steps import completed
from node.delivery.subscriptions.readings import read_partition
from node.protocols.activemq.openwire.commands import WireQueue, WireTopic
from node.protocols.amqp import methods as m
from node.protocols.kafka.errors import KafkaCode
from quorumq import RecordOptions
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.amqp.client import closes
from tests.simulation.amqp10.client import ends
from tests.simulation.groups.harness import coordinator_for
from tests.simulation.groups.test_wire import enter, join_request
from tests.simulation.kafka import records as kafka
from tests.simulation.kafka import transactions as txn
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.matrix import creators, receivers, senders
from tests.simulation.matrix.clients import Clients
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, refusal, send
from tests.simulation.openwire.client import Thrown, text_of
from tests.simulation.redis.harness import ErrorReply
from tests.simulation.schedules.harness import numbers
from tests.simulation.sqs.harness import fails
from tests.simulation.stomp.client import StompFailure
from tests.simulation.whole.environment import WholeCluster


@pytest.fixture(autouse=True)
def no_logged_errors(caplog):
    yield
    errors = [one for one in caplog.get_records("call") if one.levelno >= logging.ERROR]
    # A simulation ends by crashing its nodes.
    assert not [text for one in errors if "engine has crashed" not in (text := one.getMessage())]


class AllProtocols(WholeCluster):
    """Has short logs, so that a standby soon has to copy."""

    def __init__(self, random, *, nodes):
        super().__init__(random, nodes=nodes)
        host = replace(self.options.host, checkpoint_entries_max=50)
        self.options = replace(self.options, host=host)


SIZES = pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.longer)])


@two_sites(nodes=1, kind=AllProtocols).extend
async def with_clients(source, standby):
    """Also passes the Clients of each site."""
    old, new = Clients(source.cluster), Clients(standby.cluster)
    await old.open()
    await new.open()
    yield source, standby, old, new


async def hand_over(source, standby):
    """Leaves the standby draining, because its rate is too low for the ballast. That is written
    while the request to hand over is on its way."""
    await source.client.admin.create_topic("ballast")
    await standby.caught_up()
    await standby.alter(bytes_per_s=1_000)
    delay_s, standby.link.delay_s = standby.link.delay_s, 0.4
    await standby.client.mirrors.promote_mirror("dr")
    await standby.until(lambda one: "accepts writes" in str(one.notices))
    await standby.until(lambda one: "accepts writes" not in str(one.notices))
    for _ in range(8):
        await source.client.send("ballast", source.cluster.random.randbytes(200_000))
    standby.link.delay_s = delay_s
    number = source.catalog.topic_by_name("default/ballast").number
    await source.cluster.until(lambda: source.catalog.is_passive(number), "hand-over")


async def cancel_drain(source, standby):
    await standby.alter(paused=False)
    number = source.catalog.topic_by_name("default/ballast").number
    await source.cluster.until(lambda: not source.catalog.is_passive(number), "writable source")


async def check_refusals(site, clients, name):
    """The queue has its name in every protocol."""
    client, cluster = site.client, site.cluster
    assert await refusal(client.send(name, b"x")) == "READ_ONLY"
    assert await refusal(client.pull(name, "queue", wait_ms=20_000)) == "READ_ONLY"
    with pytest.raises(QuorumqError, match="read-only"):
        async with client.consumer(name, "queue") as consumer:
            await anext(aiter(consumer))
    with pytest.raises(QuorumqError, match="read-only"):
        async with client.transaction() as transaction:
            transaction.send(name, b"x")

    for method in m.BasicConsume(queue=name), m.BasicGet(queue=name), m.QueuePurge(queue=name):
        with closes("channel", 406, "read-only"):
            await (await cluster.channel()).call(method)
    for exchange in "", "amq.fanout":
        channel = await cluster.channel()
        await channel.call(m.ConfirmSelect())
        channel.publish(name, b"x", exchange=exchange)
        with closes("channel", 406, "read-only"):
            await channel.until(lambda channel=channel: channel.events)

    sender = await clients.amqp10.sender(f"/queues/{name}")
    assert "read-only" in (await sender.send(b"x")).error.description
    with ends("link", "amqp:precondition-failed", "read-only"):
        await clients.amqp10.receiver(f"/queues/{name}")

    for call in clients.sqs.send(name, "x"), clients.sqs.receive(name, WaitTimeSeconds=20):
        with fails("UnsupportedOperation", "read-only"):
            await call
    for command in f"XADD {name} * f v", f"XREADGROUP GROUP queue c BLOCK 0 STREAMS {name} >":
        with pytest.raises(ErrorReply, match=r"^READONLY"):
            await clients.redis.call(*command.split())
    assert "READONLY" in str(await clients.redis.multi(["XADD", name, "*", "f", "v"]))
    assert (
        await kafka.produce(clients.kafka, kafka.batch_of(b"x"), topic=name) == "POLICY_VIOLATION"
    )

    jms = await clients.new_jms()
    for call in jms.send(WireQueue(name), "x"), jms.consume(WireQueue(name)):
        with pytest.raises(Thrown, match=r"IllegalStateException.*read-only"):
            await call
    with pytest.raises(StompFailure, match="read-only"):
        await (await clients.new_stomp()).publish(f"/queue/{name}", b"x")
    with pytest.raises(StompFailure, match="read-only"):
        await (await clients.new_stomp()).subscribe(f"/queue/{name}")


async def check_views(site, clients, queue):
    """The queue has had "a", "b" and "c", of which the first is acknowledged."""
    for browser in receivers.BROWSERS:
        async with browser(clients, queue) as browsing:
            assert await browsing.receive() == ["b", "c"]
    assert await (await site.cluster.channel()).count(queue.name) == 2
    assert (
        await (await site.cluster.channel()).declare(queue.name, durable=True)
    ).message_count == 2
    assert (await clients.sqs.counts(queue.name))[0] == 2
    (progress,) = (await site.client.admin.describe_subscription(queue.topic, "queue")).partitions
    assert (progress.ack_floor, progress.backlog_records) == (1, 2)
    topic = site.catalog.topic_by_name(f"default/{queue.topic}")
    local = site.cluster.leader(topic.group_ids[0])
    rows = site.catalog.subscriptions_of(topic.number)
    reading = completed(read_partition(site.catalog, topic, local, rows, scans=False))
    assert reading.subscriptions[0].progress.backlog_records == 2
    (trace,) = (await site.client.admin.trace(queue.topic, 0, 1)).traces
    assert trace.subscriptions[0].deliveries[0].state == admin.TRACE_STATE_WAITING


@pytest.mark.exhaustive
@SIZES
@with_clients
async def test_writers_and_consumers_are_refused_and_continue_after_the_promotion(
    source, standby, old, new, *, nodes
):
    queue = await creators.amqp_classic(old, "jobs")
    await old.amqp.call(m.QueueBind(queue="jobs", exchange="amq.fanout"))
    for text in "abc":
        await senders.amqp(old, queue, text)
    await finish(source, "jobs", 1)
    await standby.mirror()
    await standby.caught_up()
    async with asyncio.timeout(5):
        await check_refusals(standby, new, "jobs")
    await check_views(standby, new, queue)

    await standby.promote()
    async with asyncio.timeout(5):
        await check_refusals(source, old, "jobs")
    await check_views(source, old, queue)
    assert await standby.drain("jobs") == [b"b", b"c"]
    for receiver in receivers.RECEIVERS:
        for sender in senders.SENDERS:
            await sender(new, queue, sender.__name__)
        async with receiver(new, queue) as receiving:
            assert await receiving.drain() == [one.__name__ for one in senders.SENDERS]


@pytest.mark.exhaustive
@pytest.mark.parametrize("nodes", [1, 3])
@with_clients
async def test_attached_consumers_are_ended_and_lose_nothing_if_the_drain_is_cancelled(
    source, standby, old, _new, *, nodes
):
    await create_queue(source, "jobs", "dedicated")
    await source.client.admin.create_subscription("jobs", "all", kind="stream")
    await source.client.admin.create_topic("orders")
    await old.amqp.declare("brief", durable=True, auto_delete=True)
    await old.redis.call("XGROUP", "CREATE", "events", "g", "$", "MKSTREAM")
    await old.sqs.create("empty")
    await send(source, "jobs", range(1))
    await senders.amqp(old, creators.Queue("brief", "brief"), "held")
    await standby.mirror()

    async def consume(consumer):
        async with consumer:
            async for _ in consumer:
                pass

    channel = await source.cluster.channel()
    await channel.consume("brief")
    await channel.take()
    await (stomp := await old.new_stomp()).subscribe("/queue/empty")
    await old.jms.consume(WireQueue("empty"))
    coordinator = KafkaCluster.connect(source.cluster, await coordinator_for(source.cluster, "g"))
    _, member = await enter(coordinator, 7)
    waiting = [
        asyncio.ensure_future(one)
        for one in (
            consume(source.client.consumer("jobs", "queue", lease_ms=0)),
            consume(source.client.consumer("jobs", "all")),
            source.client.pull("empty", "queue", wait_ms=60_000),
            old.sqs.receive("empty", WaitTimeSeconds=20),
            old.redis.call("XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "events", ">"),
            channel.failure(),
            stomp.until(lambda: False),
        )
    ]
    await hand_over(source, standby)
    async with asyncio.timeout(4):
        for error in await asyncio.gather(*waiting, return_exceptions=True):
            assert "read-only" in str(error), repr(error)
    assert "read-only" in str(old.jms.errors)
    beat = await coordinator.call(group_api.HeartbeatRequest(**member), 4)
    assert beat.error_code == KafkaCode.POLICY_VIOLATION

    await asyncio.sleep(40)
    await cancel_drain(source, standby)
    await asyncio.sleep(60)
    for name in "jobs", "brief":
        (pulled,) = await source.client.pull(name, "queue", wait_ms=1_000)
        assert pulled.failed_attempts == 0


@pytest.mark.longer
@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_clients
async def test_kafka_groups_and_producers_continue(source, standby, old, new, *, is_old):
    await old.kafka.create_topic("orders")
    producer_id = await kafka.new_producer(old.kafka)
    batch = kafka.batch_of(b"a", b"b", producer=(producer_id, 0, 0))
    assert await kafka.produce(old.kafka, batch, topic="orders") == 0
    producer = txn.SimulatedProducer(old.kafka, is_old=is_old)
    await txn.succeed(producer.init())
    await txn.succeed(*producer.sending(b"c", topic="orders"))
    await txn.succeed(*producer.staging(2, topic="orders", group="g"), producer.end(commit=True))
    await coordinator_for(source.cluster, "g")
    await enter(old.kafka, 7)
    await standby.mirror()
    await standby.caught_up()

    assert await txn.committed_offset(new.kafka, topic="orders", group="g") == 2
    (fetched,) = await kafka.fetch(new.kafka, 0, topic="orders")
    assert list(kafka.values_in(fetched).values()) == [b"a", b"b", b"c"]
    joined = await new.kafka.call(join_request(), 7)
    assert joined.error_code == KafkaCode.POLICY_VIOLATION
    early = txn.SimulatedProducer(new.kafka, "early", is_old=is_old)
    await txn.succeed(early.init())
    results = [await step for step in early.sending(b"x", topic="orders")]
    assert results[-1] == "POLICY_VIOLATION"
    await txn.succeed(early.end(commit=False))
    await txn.succeed(early.init())

    await standby.promote()
    # A client forgets the leader epochs of the old cluster if the metadata has none.
    (topic,) = (await new.kafka.call(MetadataRequest(topics=None), 9)).topics
    assert topic.partitions[0].leader_epoch == -1
    await coordinator_for(standby.cluster, "g")
    await enter(new.kafka, 7)
    assert await txn.committed_offset(new.kafka, topic="orders", group="g") == 2
    assert await kafka.produce(new.kafka, batch, topic="orders") == 0
    following = kafka.batch_of(b"d", producer=(producer_id, 0, 2))
    assert await kafka.produce(new.kafka, following, topic="orders") == 3
    producer.client = new.kafka
    assert await producer.sending(b"x", topic="orders")[0] not in {"NONE", *txn.RETRIED}
    await txn.succeed(producer.init())
    await txn.succeed(*producer.sending(b"e", topic="orders"), producer.end(commit=True))
    assert b"".join(value for _, _, value in await standby.read("orders")) == b"abcde"


@pytest.mark.exhaustive
@with_clients
async def test_receipts_durable_subscribers_and_delays_survive_the_change_of_address(
    source, standby, old, new
):
    await old.sqs.create("work", VisibilityTimeout="600")
    await old.sqs.send("work", "held")
    (held,) = await old.sqs.receive("work")
    await create_queue(source, "jobs", "dedicated")
    await send(source, "jobs", range(1))
    (pulled,) = await source.client.pull("jobs", "queue", wait_ms=1_000)
    await (await old.jms.consume(WireTopic("news"), subscription_name="s")).rest()
    await old.jms.close()
    sender = await old.new_jms()
    await sender.send(WireTopic("news"), "now")
    await sender.send(WireTopic("news"), "later", properties={"AMQ_SCHEDULED_DELAY": 30_000})
    await standby.mirror()
    await standby.promote()

    (again,) = await new.sqs.receive("work")
    with fails("ReceiptHandleIsInvalid"):
        await new.sqs.delete("work", held)
    await new.sqs.hide("work", again, 0)
    assert [one["Body"] for one in await new.sqs.receive("work")] == ["held"]
    with pytest.raises(QuorumqError):
        await standby.client.settle([pulled.receipt], "ack")
    assert await standby.drain("jobs") == [b"0"]
    consumer = await new.jms.consume(WireTopic("news"), subscription_name="s")
    assert [text_of(one) for one in await consumer.rest()] == ["now"]
    assert text_of(await consumer.receive(60)) == "later"


@pytest.mark.longer
@two_sites(nodes=1)
async def test_redis_groups_can_be_inspected_and_keys_expire_only_after_the_promotion(
    source, standby
):
    old, new = source.cluster.connect(), standby.cluster.connect()
    await old.pipeline(["XADD", "s", "1-1", "f", "v"], ["XADD", "s", "2-1", "f", "w"])
    await old.call("XGROUP", "CREATE", "s", "g", "0")
    await old.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 1, "STREAMS", "s", ">")
    await old.call("EXPIRE", "s", 20)
    await standby.mirror()
    await standby.caught_up()
    for command in "XINFO GROUPS s", "XPENDING s g", "XLEN s", "XREAD STREAMS s 1-1":
        assert await new.call(*command.split()) == await old.call(*command.split())
    assert (await new.call("XPENDING", "s", "g", "-", "+", 9))[0][:2] == [b"1-1", b"c"]
    assert (await new.call("XINFO", "CONSUMERS", "s", "g"))[0][:4] == [
        b"name",
        b"c",
        b"pending",
        1,
    ]
    standby.link.cut()
    await asyncio.sleep(30)
    assert len(await new.call("XRANGE", "s", "-", "+")) == 2
    await standby.promote(force=True)
    await standby.cluster.until(lambda: not standby.catalog.topic_by_name("default/s"), "expiry")


@pytest.mark.exhaustive
@PLACEMENTS
@two_sites(nodes=1)
async def test_idle_subscriptions_and_retention_wait_for_the_promotion(
    source, standby, *, placement
):
    await source.client.admin.create_topic("t", placement=placement, retention_ms=20_000)
    await source.client.admin.create_subscription("t", "s", kind="stream", idle_expiry_ms=20_000)
    await send(source, "t", range(2))
    await standby.mirror()
    await standby.caught_up()
    standby.link.cut()
    await asyncio.sleep(60)
    number = standby.catalog.topic_by_name("default/t").number
    assert standby.catalog.subscriptions_of(number)
    assert len(await standby.read("t")) == 2
    await standby.promote(force=True)
    await asyncio.sleep(60)
    assert not standby.catalog.subscriptions_of(number)
    assert await standby.read("t") == []


@pytest.mark.exhaustive
@PLACEMENTS
@two_sites(nodes=1)
async def test_no_duty_tries_to_write_to_a_read_only_topic(
    source, standby, *, placement, monkeypatch
):
    client = source.client
    await create_queue(source, "dead", placement)
    await create_queue(source, "jobs", placement, dead_letter_topic="dead", lease_ms=10_000)
    await client.admin.create_topic("table", compaction=True)
    await create_queue(source, "grown", placement)
    await client.admin.alter_topic("grown", partitions=2)
    await send(source, "jobs", range(2))
    await client.pull("jobs", "queue", wait_ms=1_000)
    await client.send("jobs", b"delayed", options=RecordOptions(delay_ms=10_000))
    await client.send("jobs", b"expiring", options=RecordOptions(ttl_ms=10_000))
    for _ in range(3):
        await client.send("table", b"value", key=b"key")
    await client.schedules.create_schedule(b"once", topic="jobs", delay_ms=10_000)
    await standby.mirror()
    await hand_over(source, standby)
    await asyncio.sleep(1)
    refused = []
    monkeypatch.setattr(ReadOnly, "__init__", lambda _self, why: refused.append(why))
    versions = [site.catalog.version for site in (source, standby)]
    await asyncio.sleep(40)
    assert not refused
    assert [site.catalog.version for site in (source, standby)] == versions
    assert await refusal(standby.client.admin.redrive("dead")) == "READ_ONLY"

    await standby.promote(force=True)
    assert sorted(await standby.drain("jobs")) == [b"0", b"1", b"delayed", b"once"]
    await standby.client.send("grown", b"x", partition=1)
    assert await standby.drain("grown") == [b"x"]


@pytest.mark.exhaustive
@two_sites(nodes=1)
async def test_a_parked_topic_is_maintained_again_after_a_cancelled_drain(source, standby):
    await source.client.admin.create_topic("t", placement="shared")
    await source.client.admin.create_subscription("t", "s", kind="stream", idle_expiry_ms=30_000)
    await standby.mirror()
    await hand_over(source, standby)
    await asyncio.sleep(90)
    number = source.catalog.topic_by_name("default/t").number
    assert source.catalog.subscriptions_of(number)
    await cancel_drain(source, standby)
    await asyncio.sleep(60)
    assert not source.catalog.subscriptions_of(number)


@two_sites(nodes=1)
async def test_a_schedule_repeats_no_occurrence_whose_round_the_hand_over_interrupts(
    source, standby
):
    await source.client.admin.create_topic("ticks")
    await source.client.schedules.create_schedule(b"x", topic="ticks", period_ms=1_000, repeat=9)
    await standby.mirror()
    await standby.caught_up()
    rounds = source.cluster.nodes[1].services._timer.rounds
    is_committed = asyncio.Event()

    async def never_record(*_):
        is_committed.set()
        await asyncio.Future()

    rounds._store_progress = never_record
    await is_committed.wait()
    await standby.promote()
    await asyncio.sleep(15)
    assert await numbers(standby.client, "ticks") == list(range(1, 11))


@pytest.mark.longer
@with_clients
async def test_an_unfinished_copy_is_invisible(source, standby, _old, new):
    await start_long_copy(source, standby)
    assert [value for _, _, value in await standby.read("jobs")] == [b"0", b"1"]
    (fetched,) = await kafka.fetch(new.kafka, 0, topic="jobs")
    assert (list(kafka.values_in(fetched)), fetched.high_watermark) == ([0, 1], 2)
    assert len(await new.redis.call("XRANGE", "jobs", "-", "+")) == 2
    (trace,) = (await standby.client.admin.trace("jobs", 0, 2)).traces
    assert trace.presence == admin.RECORD_PRESENCE_NOT_WRITTEN


async def start_long_copy(source, standby):
    """Leaves the standby with two records, of which one is acknowledged, and a part of a copy."""
    await create_queue(source, "jobs", "dedicated")
    await send(source, "jobs", range(2))
    await finish(source, "jobs", 1)
    await standby.mirror()
    await standby.caught_up()
    standby.link.cut()
    for _ in range(160):
        await source.client.send("jobs", source.cluster.random.randbytes(20_000))
    await source.drain("jobs")
    await standby.alter(bytes_per_s=100_000)
    standby.link.heal()
    machine = standby.machine("jobs")
    await standby.cluster.until(lambda: machine.next_offset > 2, "copy")
    standby.link.cut()
    assert machine.mirror.copy_index
