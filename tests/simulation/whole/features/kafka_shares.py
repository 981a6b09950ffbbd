"""Consumes as members of share groups: from the common queues, and from a topic of their own on
which no accepted record may return and none may be lost."""

import asyncio
import itertools
from contextlib import suppress

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.shares import (
    ACCEPT,
    GROUP,
    REJECT,
    RELEASE,
    RENEW,
    ShareMember,
    batches_of,
)
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import NEVER, now

_TOPIC = "shared-work"
_LOCK_S, _OWN_LOCK_S = 30, 2
_TYPES = {"ack": ACCEPT, "reject": REJECT, "release": RELEASE}
_FAILURES = (ConnectionError, TimeoutError)


async def _connect(world, random, name, group, topic):
    client = KafkaCluster.connect(world.cluster, (await world.some_node(random)).node_id)
    return ShareMember(world.cluster, client, name, group=group, topics=(topic,))


async def _fetch(member, random, **fields):
    """Raises ConnectionError if the member must connect again."""
    found = await member.fetch(
        max_records=random.choice([1, 10]),
        max_wait_ms=random.choice([0, 400]),
        share_acquire_mode=random.choice([0, 1]),
        **fields,
    )
    if isinstance(found, str):
        raise ConnectionError(found)
    return found


async def consume(world, random, queue):
    if world.changes_site:
        return
    name = world.name("share group")
    member = await _connect(world, random, name, SUBSCRIPTION, queue.name)
    with world.tolerating(*_FAILURES, queue=queue):
        for _ in world.rounds(random):
            asked_at = now()
            if not (found := await _fetch(member, random)) and member.errors:
                member.client.close()
                member = await _connect(world, random, name, SUBSCRIPTION, queue.name)
            values = [one.value for one in found]
            handlings = world.received(queue, name, values, asked_at=asked_at, lease_s=_LOCK_S)
            await world.work_on(random, handlings, *_TYPES)
            if handlings and _has_lost_its_locks(world, member.client):
                for handling in handlings:
                    handling.leased_until = handling.received_at
            types = {one: _TYPES[h.action] for one, h in zip(found, handlings, strict=True)}
            if types:
                await member.acknowledge(acks_by_partition=batches_of(types))
            for one, handling in zip(found, handlings, strict=True):
                if (outcome := member.outcomes.get(one[:2])) == "NONE":
                    handling.confirm()
                else:
                    world.lost_lease(handling, outcome)
    member.client.close()


def _has_lost_its_locks(world, client):
    _, port = client.socket.get_extra_info("peername")
    return client.is_closed or port in world.evicted_ports


class _History:
    """Has the values that were stored, those that a member has tried to accept, and for each
    confirmed acceptance its time."""

    def __init__(self):
        self.stored, self.tried, self.accepted_at = [], set(), {}


async def operate(world, random):
    if not (world.focus or random.random() < 0.15) or world.mirroring:
        return
    with world.tolerating(QuorumqError):
        await world.client.admin.create_topic(_TOPIC, partitions=random.choice([1, 3]))
        await world.client.admin.create_subscription(
            _TOPIC, GROUP, kind="queue", lease_ms=_OWN_LOCK_S * 1000, count_every_delivery=True
        )
        history = _History()
        async with TaskGroup("share group") as tasks:
            tasks.start(_produce(world, world.fork_random(), history), name="producer")
            for name in "abc":
                tasks.start(_work(world, world.fork_random(), history, name), name=name)
        world.after_drain.append(lambda: _check_rest(world, history))


async def _produce(world, random, history):
    numbers = itertools.count()
    while world.is_running:
        values = [b"%d" % next(numbers) for _ in range(random.choice([1, 5]))]
        node = await world.some_node(random)
        topic = node.broker.catalog.topic_by_name(f"default/{_TOPIC}")
        where = {"topic": _TOPIC, "partition": random.randrange(topic.partitions if topic else 1)}
        client = KafkaCluster.connect(world.cluster, node.node_id)
        if isinstance(await records.produce(client, records.batch_of(*values), **where), int):
            history.stored += values
        client.close()
        await asyncio.sleep(random.uniform(0.0, 0.2))


async def _work(world, random, history, name):
    """Settles late, in part, twice or not at all, and changes nodes without closing its session."""
    clients = []
    while world.is_running:
        member = await _connect(world, random, name, GROUP, _TOPIC)
        clients.append(member.client)
        with suppress(*_FAILURES):
            await _use_session(world, random, history, member)
        if random.random() < 0.5:
            member.client.close()
        await asyncio.sleep(0.05)
    for client in clients:
        client.close()


async def _use_session(world, random, history, member):
    held = []
    for _ in world.rounds(random):
        kinds = random.choices([ACCEPT, RELEASE, RENEW, None], [8, 2, 1, 1], k=len(held))
        types = {one: kind for one, kind in zip(held, kinds, strict=True) if kind}
        history.tried.update(one.value for one, kind in types.items() if kind == ACCEPT)
        asked_at, acks, found = now(), {"acks_by_partition": batches_of(types)}, []
        if RENEW in kinds or (types and random.random() < 0.3):
            await member.acknowledge(**acks)
        else:
            found = await _fetch(member, random, **acks)
        for one, kind in types.items():
            outcome = member.outcomes.get(one[:2])
            world.facts[f"share acknowledgement: {outcome}"] += 1
            if kind == ACCEPT and outcome == "NONE":
                history.accepted_at.setdefault(one.value, now())
        for one in found:
            if history.accepted_at.get(one.value, NEVER) < asked_at:
                world.violations.append(("accepted record returned", f"{one} at {now():.3f}"))
        renewed = [one for one, kind in types.items() if kind == RENEW]
        held = list({one[:3]: one for one in (*renewed, *found)}.values())
        await asyncio.sleep(random.choices([0.0, 0.1, _OWN_LOCK_S + 0.1], [10, 10, 1])[0])


async def _check_rest(world, history):
    unsettled = world.client.admin.browse_records(_TOPIC, GROUP)
    left = {one.record.value async for one in unsettled}
    if returned := left & history.accepted_at.keys():
        world.violations.append(("accepted record returned", f"{sorted(returned)} are unsettled"))
    if lost := set(history.stored) - history.tried - left:
        world.violations.append(("lost record", f"{sorted(lost)} of {_TOPIC}"))
    world.facts["accepted by a share group"] += len(history.accepted_at)
    if history.accepted_at:
        world.acted_on("kafka_shares", _TOPIC)
    async with asyncio.timeout(30):
        while left:
            pulled = await world.client.pull(_TOPIC, GROUP, 1_000, wait_ms=1_000)
            left -= {one.record.value for one in pulled}
