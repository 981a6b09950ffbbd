"""Runs Kafka transactions, with the requests of KIP-890 and with those of older clients."""

import asyncio
from contextlib import suppress

from cluster.tasks import TaskGroupClosing
from node.api.topics.groups import GroupRefused
from node.base.rpc.errors import RequestRefused
from node.store.metadata.topics.key_hashes import partition_of_key
from tests.fuzz.kafka import read_back
from tests.simulation.groups.harness import SimulatedMember, coordinator_of
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.transactions import RETRIED, SimulatedProducer, committed_offset

_NAME = "Kafka transaction"
_TIMEOUT_MS = 5_000
_ATTEMPTS = 8
_FULL = ("POLICY_VIOLATION",)
_REPLACED = ("UNKNOWN_MEMBER_ID", "ILLEGAL_GENERATION")


class _GaveUp(Exception):
    """A request failed, so the producer ends as if its process had died."""


async def _connect(world, random, node_id=0):
    node_id = node_id or (await world.some_node(random)).node_id
    return KafkaCluster.connect(world.cluster, node_id)


async def _run(world, random, *steps, group=None, expected=()):
    """Sends each request through a new connection, and some of them twice."""
    for step in steps:
        for _ in range(_ATTEMPTS):
            client = await _connect(world, random, group and coordinator_of(world.cluster, group))
            code = await step.send(client)
            if code == "NONE" and step.is_repeatable and random.random() < 0.2:
                await step.send(client)
            client.close()
            if code not in RETRIED:
                break
            await asyncio.sleep(0.2)
        if code != "NONE":
            if code not in expected:
                world.tolerate(code)
            raise _GaveUp


async def produce(world, random, route):
    if route.exchange:
        return
    producer = SimulatedProducer(None, world.name("kafka"), is_old=random.random() < 0.4)
    others = [one for one in world.layout.routes if not one.exchange]
    try:
        await _run(world, random, producer.init(_TIMEOUT_MS))
        for _ in world.rounds(random):
            await _transact(world, random, producer, [route, random.choice(others)])
            await world.pause(random)
    except _GaveUp:
        world.facts["Kafka transaction left to its timeout"] += 1


async def _transact(world, random, producer, routes):
    entry = world.begin_transaction(_NAME)
    for route in routes:
        # Kafka clients choose partitions themselves, so this key is not shared with others.
        batch = world.draw_batch(random, route, _NAME, keys="t")
        entry.send(batch)
        steps = producer.sending(*(one.value for one in batch), topic=route.key, key=b"t")
        await _run(world, random, *steps, expected=_FULL if route.may_refuse else ())
    if random.random() < 0.3:
        await _run(world, random, producer.end(commit=False))
        entry.aborted()
    else:
        entry.committing()
        await _run(world, random, producer.end(commit=True))
        entry.committed()


async def transform(world, random, pipeline):
    """Workers share no transactional id. Each replaces the last one as the group's static member,
    so only the checks of KIP-447 keep a record from being copied twice."""
    producer = SimulatedProducer(None, world.name("kafka"), is_old=random.random() < 0.4)
    topic = f"default/{pipeline.source}"
    member = SimulatedMember(world.cluster, pipeline.subscription, topic, instance="worker")
    with suppress(_GaveUp):
        await _run(world, random, producer.init(_TIMEOUT_MS))
        await _as_member(world, member, member.enter)
        try:
            for _ in world.rounds(random):
                await _copy(world, random, pipeline, producer, member.claim)
        except _GaveUp:
            world.facts["Kafka worker gave up"] += 1
            await _run(world, random, producer.init(_TIMEOUT_MS))
        finally:
            await _as_member(world, member, lambda: _leave(member))


async def _leave(member):
    await member.api.leave(member.group, [member.claim], member.context())


async def _as_member(world, member, call):
    member.node_id = coordinator_of(world.cluster, member.group)
    if not member.node_id or not world.cluster.nodes[member.node_id].is_listening:
        raise _GaveUp
    node = world.cluster.nodes[member.node_id]
    run = node.runs
    try:
        async with asyncio.timeout(3):  # A node that crashes never answers.
            await call()
    except GroupRefused, RequestRefused, TimeoutError:
        raise _GaveUp from None
    except TaskGroupClosing:  # Unlike a request on a connection, a direct call outlives its node.
        if node.is_listening and node.runs == run:
            raise
        raise _GaveUp from None


async def _copy(world, random, pipeline, producer, claim):
    catalog = (await world.some_node(random)).broker.catalog
    source, *sinks = (
        catalog.topic_by_name(f"default/{name}") for name in (pipeline.source, *pipeline.sinks)
    )
    if source is None or None in sinks:
        return
    where = {"topic": pipeline.source, "partition": random.randrange(source.partitions)}
    if not (found := await _unread(world, random, pipeline.subscription, **where)):
        await asyncio.sleep(0.1)
        return
    for name, sink in zip(pipeline.sinks, sinks, strict=True):
        for _, key, value, _ in found.values():
            partition = partition_of_key(sink, key)
            steps = producer.sending(value, topic=name, partition=partition, key=key)
            await _run(world, random, *steps)
    steps = producer.staging(max(found) + 1, group=pipeline.subscription, claim=claim, **where)
    await _run(world, random, *steps, group=pipeline.subscription, expected=_REPLACED)
    await asyncio.sleep(random.choice([0.0, 0.4]))
    commit = random.random() < 0.8
    await _run(world, random, producer.end(commit=commit))
    world.facts["Kafka transaction with offsets committed"] += commit
    world.acted_on("kafka_transactions", pipeline.source, *pipeline.sinks)


async def _unread(world, random, group, *, topic, partition):
    """Returns a few records from the group's stable offset on, or nothing after any failure."""
    client = await _connect(world, random, coordinator_of(world.cluster, group))
    try:
        offset = await committed_offset(client, topic=topic, partition=partition, group=group)
        if isinstance(offset, str):
            return {}
        offsets = [0] * partition + [max(offset, 0)]
        fetched = await records.fetch(client, *offsets, topic=topic, max_wait_ms=0)
    except ConnectionError:
        return {}
    finally:
        client.close()
    stored = read_back(bytes(fetched[-1].records or b""))
    return dict([item for item in stored.items() if item[0] >= offset][:4])
