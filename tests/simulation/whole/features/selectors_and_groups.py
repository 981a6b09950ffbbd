"""Works off a queue with message groups through consumers with selectors, beside the other traffic.

The queue has its own ledger, because no consumer takes its grey records. All records of a group
have one color, so the order of those with one priority is fixed. If the queue lacks the setting
`message_groups`, a header names the group, and other records have keys that mean nothing.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from cluster.tasks import TaskGroup
from node.api.records import decode_delivery
from node.protocols.amqp import methods as m
from node.v1 import wire_pb2 as wire
from quorumq import RecordOptions, methods
from quorumq.channel import CallFailed
from quorumq.errors import QuorumqError
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.features.amqp import open_channel
from tests.simulation.whole.ledger import NEVER, now

_QUEUE, _SUBSCRIPTION = "selective", "queue"
_GROUPS = {b"r1": "red", b"r2": "red", b"r3": "red", b"b1": "blue", b"b2": "blue"}
_CLOSABLE = (b"r3", b"b2")
_SELECTORS = {
    "color = 'red'": {"red"},
    "color LIKE 'b%'": {"blue"},
    "color IN ('blue', 'green')": {"blue"},  # It shares the equality index with the first.
    "color <> 'grey'": {"red", "blue"},
}
_COLORS = {"red", "blue", "grey"}
_DRAIN_S = 60


@dataclass
class _Message:
    key: bytes | None
    color: str
    closes: bool
    priority: int
    position: tuple | None = None  # partition and offset, once it is confirmed
    acked_at: float = NEVER  # when an acknowledgement was first sent


@dataclass(eq=False)
class _Client:
    kind: str
    colors: set
    window: int
    left_at: float = NEVER


@dataclass
class _Run:
    world: object
    groups_by_key: bool
    messages: dict = field(default_factory=dict)  # by value
    deliveries: list = field(default_factory=list)  # time, client, value

    def received(self, client, value):
        self.deliveries.append((now(), client, value))
        self.world.facts[f"selective queue: delivered by {client.kind}"] += 1
        self.world.acted_on("selectors_and_groups", _QUEUE)

    def settles(self, random, value):
        """Returns whether the client acknowledges the message, or else retries it."""
        if is_acked := random.random() < 0.8:
            message = self.messages[value]
            message.acked_at = min(message.acked_at, now())
        return is_acked

    def violates(self, rule, text):
        self.world.violations.append((rule, text))


async def operate(world, random):
    if random.random() < 0.6:
        return
    run, admin = _Run(world, groups_by_key=random.random() < 0.5), world.client.admin
    config = {"message_groups": run.groups_by_key, "priority_max": random.choice([None, 9])}
    try:
        request = DeclareQueueRequest(name=_QUEUE, config=config)
        await world.client.connection.call(methods.DECLARE_QUEUE, request, timeout_s=30)
        epoch = (await admin.describe_topic(_QUEUE)).partitions[0].leader.leader_epoch
    except QuorumqError as error:
        world.tolerate(error)
        return
    clients = [_stream, _stream, _pull, _amqp] if random.random() < 0.4 else [_stream, _pull]

    async def consume(own):
        while world.is_running:
            with world.tolerating(CallFailed, ClosedByServer, QuorumqError):
                await own.choice(clients)(run, own)
            await asyncio.sleep(own.uniform(0.0, 0.2))

    async with TaskGroup("selective") as tasks:
        tasks.start(_produce(run, world.fork_random()), name="producer")
        for _ in range(3):
            tasks.start(consume(world.fork_random()), name="consumer")
        await world.some_time(random)
        with world.tolerating(QuorumqError):
            if (draw := random.random()) < 0.3:
                await admin.alter_topic(_QUEUE, partitions=2)
            elif draw < 0.6 and world.has_faults and len(world.cluster.nodes) > 1:
                await admin.transfer_leader(_QUEUE, 0)

    async def judge():
        leader = (await world.client.admin.describe_topic(_QUEUE)).partitions[0].leader
        is_calm = not (world.has_faults or world.facts["short clock jump"])
        if is_calm and leader.leader_epoch == epoch:
            _check_owners(run)
        await _drain(run)
        _check_order(run)

    world.after_drain.append(judge)


async def _produce(run, random):
    world = run.world

    async def send(producer):
        key = random.choice([None, None, *_GROUPS])
        color = _GROUPS.get(key) or random.choice(sorted(_COLORS))
        priority = random.choice([0, 3]) if key in (None, b"b1") else 3 * (key == b"r2")
        message = _Message(key, color, key in _CLOSABLE and random.random() < 0.3, priority)
        run.messages[value := b"s%d" % len(run.messages)] = message
        headers = {"color": color, **({"JMSXGroupSeq": "-1"} if message.closes else {})}
        if not run.groups_by_key:
            headers |= {"JMSXGroupID": key.decode()} if key else {}
            key = key or random.choice([None, *_GROUPS])
        with world.tolerating(QuorumqError):
            stored = await producer.send_and_wait(
                value, key=key, headers=headers, options=RecordOptions(priority=priority)
            )
            message.position = stored.partition, stored.offset

    with world.tolerating(QuorumqError):
        producer = await world.client.producer(_QUEUE, delivery_timeout_ms=10_000).start()
        try:
            while world.is_running:
                await asyncio.gather(*(send(producer) for _ in range(random.choice([1, 4, 10]))))
                await asyncio.sleep(random.uniform(0.0, 0.3))
        finally:
            producer.abort()


async def _stream(run, random):
    world, selector = run.world, random.choice(list(_SELECTORS))
    client = _Client("stream", _SELECTORS[selector], random.choice([1, 1, 5]))
    endpoint = (await world.some_node(random)).client_endpoint
    stream = world.cluster.clients.channel(endpoint).bidi_stream(methods.CONSUME)
    opened = pb.OpenSession(
        topic=_QUEUE,
        subscription=_SUBSCRIPTION,
        selector=selector,
        window_records=client.window,
        session_timeout_ms=5_000,
    )
    inbox = asyncio.Queue()

    async def work():
        while True:
            delivery, one = await inbox.get()
            await asyncio.sleep(random.choice([0.0, 0.02, 0.1]))
            retry = {"retry": {"delay_ms": random.choice([0, 200])}}
            settlement = pb.Settlement(
                partition=delivery.partition,
                lease_id=delivery.lease_id,
                ranges=[{"first": one.offset, "last": one.offset}],
                **({"ack": {}} if run.settles(random, one.record.value) else retry),
            )
            with suppress(CallFailed):  # The reader reports it.
                await stream.write(pb.ConsumeRequest(settle={"settlements": [settlement]}))

    worker = asyncio.create_task(work())
    try:
        await stream.write(pb.ConsumeRequest(open=opened))
        with suppress(TimeoutError):
            async with asyncio.timeout(random.uniform(0.5, 2.0)):
                async for response in stream:
                    for one in _records(response.delivery):
                        run.received(client, one.record.value)
                        inbox.put_nowait((response.delivery, one))
        client.left_at = now()
        worker.cancel()
        if not world.has_faults or random.random() < 0.7:
            await stream.write(pb.ConsumeRequest(close={}))
            await asyncio.sleep(0.2)
    finally:
        worker.cancel()
        stream.cancel()
        await asyncio.wait([worker])


def _records(delivery):
    return decode_delivery(wire.Delivery.FromString(delivery.SerializeToString()))


async def _pull(run, random, selector=None):
    """Returns whether it has received anything. With a given selector, it acknowledges all."""
    chosen, call = selector or random.choice(list(_SELECTORS)), run.world.client.connection.call
    client = _Client("pull", _SELECTORS[chosen], 5, left_at=now())
    request = pb.PullRequest(
        topic=_QUEUE,
        subscription=_SUBSCRIPTION,
        session_id=run.world.name("pull"),
        request_id="1",
        selector=chosen,
        max_records=100 if selector else client.window,
        wait_ms=300,
        lease_ms=2_000,
    )
    response = await call(methods.PULL, request, timeout_s=10)
    records = [one for delivery in response.deliveries for one in _records(delivery)]
    ack = pb.AckRequest(topic=_QUEUE, subscription=_SUBSCRIPTION)
    for one in records:
        run.received(client, one.record.value)
    for one in records:
        if selector:
            message = run.messages[one.record.value]
            message.acked_at = min(message.acked_at, now())
        action = "ack" if selector or run.settles(random, one.record.value) else "retry"
        ack.settlements.add(receipts=[one.receipt], **{action: {}})
    if records:
        await call(methods.ACK, ack, timeout_s=10)
    return bool(records)


async def _amqp(run, random):
    """AMQP has no selectors, but its consumers are pushed and keep their groups."""
    client = _Client("AMQP", _COLORS, random.choice([1, 1, 5]))
    async with open_channel(run.world, random) as channel:
        await channel.call(m.BasicQos(prefetch_count=client.window))
        await channel.consume(_QUEUE)
        ends_at = now() + random.uniform(0.5, 2.0)
        while now() < ends_at and channel.closed is None:
            await asyncio.sleep(0.02)
            contents = await channel.take(len(channel.pending()))
            for content in contents:
                run.received(client, content.body)
            for content in contents:
                if run.settles(random, content.body):
                    channel.ack(content.delivery_tag)
                else:
                    channel.send(m.BasicReject(delivery_tag=content.delivery_tag, requeue=True))
        client.left_at = now()


async def _drain(run):
    """Only selective pulls remain, which must get every record but the grey ones."""
    deadline = now() + _DRAIN_S
    while True:
        while await _pull(run, None, "color <> 'grey'"):
            pass
        browsed = run.world.client.admin.browse_records(_QUEUE, _SUBSCRIPTION)
        left = {one.record.value: one async for one in browsed}
        grey = {value for value in left if run.messages[value].color == "grey"}
        # The groups of an added partition wait until the older one is finished.
        is_held = any(left[value].partition == 0 for value in grey)
        held = {
            value
            for value, one in left.items()
            if is_held and one.partition and run.messages[value].key
        }
        stuck = sorted(left.keys() - grey - held)
        if not stuck or now() > deadline:
            break
        await asyncio.sleep(1)
    if stuck:
        run.violates("selected record starves", f"{stuck}")
    for value, message in run.messages.items():
        if message.position and message.acked_at == NEVER and value not in left:
            run.violates("skipped record lost", f"{value} {message}")


def _check_order(run):
    """A client has each earlier record of the group, unless somebody has acknowledged it. With a
    window of one, it cannot have another record, so not even a retry may be overtaken."""
    seen = set()
    for at, client, value in run.deliveries:
        message = run.messages[value]
        if message.color not in client.colors:
            run.violates("record not selected", f"{value} {message} reached {client} at {at:.3f}")
        for other, earlier in run.messages.items() if message.key and message.position else ():
            is_earlier = earlier.position is not None and earlier.position < message.position
            is_alike = (earlier.key, earlier.priority) == (message.key, message.priority)
            is_open = is_earlier and is_alike and earlier.acked_at > at
            if is_open and (client.window == 1 or (client, other) not in seen):
                run.violates("group order", f"{value} passed {other} at {client}, {at:.3f}")
        seen.add((client, value))


def _check_owners(run):
    """While its leader stays, a group moves only if it is closed or its consumer has left."""
    last, closed = {}, set()
    for at, client, value in run.deliveries:
        message = run.messages[value]
        if not message.key or message.position[0]:
            continue
        before = last.get(message.key, client)
        # A node may have leased the closing record ahead.
        may_be_closed = before.kind == "AMQP" and message.key in _CLOSABLE
        is_free = before.left_at <= at or may_be_closed or (before, message.key) in closed
        if before is not client and not is_free:
            run.violates("group moved", f"{value} went from {before} to {client} at {at:.3f}")
        run.world.facts["selective queue: group moved"] += before is not client
        last[message.key] = client
        if message.closes:
            closed.add((client, message.key))
