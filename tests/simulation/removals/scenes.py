"""Creates and fills the queue on which a row acts, and finds out what is left in it."""

import asyncio
from contextlib import suppress
from enum import Flag, auto

from quorumq import methods
from quorumq.errors import NotFound
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.admin_harness import ask
from tests.simulation.api.declared import Declared

LIMIT_MS = 4_000  # The messages have exceeded this TTL or retention when the call is made.
MESSAGES = range(8)  # Each is the offset and the body of a message.
FOREIGN = range(100, 103)  # the bodies of another queue's messages
_ASSIGNMENT_MS = 3_000  # A stream's consumer gets its partition sooner.
_KEPT = frozenset({0, 1})
_DELAYED = frozenset({4})


class Condition(Flag):
    PROTECTED = auto()
    PROTECTED_BY_POLICY = auto()
    KEPT_LETTERS = auto()
    PAUSED = auto()
    FULL_DISK = auto()
    DELAYED = auto()
    DEDICATED = auto()  # The topic has a Raft group of its own, unless its protocol decides that.


class Scene:
    """Has one subscription with MESSAGES, each of which is `waiting`, `kept` or `delayed`.

    A row adds what its consumer has settled to `taken`, and the numbers that the broker has
    announced to `announced`.
    """

    namespace = "default"
    subscription = "queue"
    lacks = Condition(0)  # These do not exist for this kind of subscription.
    padding = 0  # bytes after each body

    def __init__(self, clients, name, conditions, delay_s):
        self.clients, self.native = clients, clients.native
        self.name = self.topic = name
        self.conditions = conditions & ~self.lacks
        self.kept = _KEPT if Condition.KEPT_LETTERS in self.conditions else frozenset()
        self.delayed = _DELAYED if Condition.DELAYED in self.conditions else frozenset()
        self.waiting = frozenset(MESSAGES) - self.kept - self.delayed
        self._delay_s = delay_s
        self.foreign = frozenset()
        self.taken = set()
        self.announced = {}  # by where the number appeared
        self.neighbours = []  # the names of queues that the messages can come from or go to
        self.received = []
        self.readable = set()

    @property
    def is_protected(self):
        return bool(self.conditions & (Condition.PROTECTED | Condition.PROTECTED_BY_POLICY))

    @property
    def is_paused(self):
        return Condition.PAUSED in self.conditions

    @property
    def is_shared(self):
        return Condition.DEDICATED not in self.conditions

    @property
    def address(self):
        return {"topic": self.topic, "subscription": self.subscription}

    @property
    def due_in_s(self):
        return self._due_at - asyncio.get_running_loop().time() if self.delayed else 0

    @property
    def gone(self):
        sent = {*MESSAGES, *self.foreign}
        return sent - {*self.received, *self.readable}

    def announce_to_client(self, count):
        """The clients of other brokers do not see kept letters, so their counts omit them."""
        self.announced["reply"] = count + len(self.kept)

    async def create(self):
        raise NotImplementedError

    async def find_subscription(self):
        (found,) = await self.native.admin.list_subscriptions(self.topic)
        self.subscription = found.name

    async def fill(self):
        await self._publish(self.topic, MESSAGES)
        self._due_at = asyncio.get_running_loop().time() + self._delay_s
        await self._give_up(self.topic, self.subscription, self.kept)

    async def add_neighbour(self, role, **config):
        name = f"{self.name}-{role}"
        await self.native.routing.declare_queue(name, prefers_shared=True, **config)
        self.neighbours.append(name)

    async def add_source(self, *, keeps_letters=True, **config):
        """Adds the queue `NAME-source` with the messages FOREIGN, which is never protected."""
        await self.add_neighbour("source", **config)
        self.foreign = frozenset(FOREIGN)
        await self._publish(self.neighbours[-1], FOREIGN)
        await self._give_up(self.neighbours[-1], "queue", FOREIGN if keeps_letters else ())

    async def _publish(self, topic, numbers):
        records = [self._record(number) for number in numbers]
        # A limit in bytes removes whole batches.
        for batch in [[one] for one in records] if self.padding else [records]:
            assert set(await Declared(self.clients.cluster, topic).publish(*batch)) == {True}

    def _record(self, number):
        parity = b"odd" if number % 2 else b"even"
        return Record(
            value=b"%d" % number + b" " * self.padding,
            key=b"key",
            subject=parity.decode(),
            headers=[Header(name="parity", value=parity)],
            delay_ms=1_000 * self._delay_s if number in self.delayed else None,
        )

    async def _give_up(self, topic, subscription, numbers):
        if numbers:
            pulled = await self.native.pull(topic, subscription, len(numbers), wait_ms=5_000)
            assert [int(one.record.value) for one in pulled] == sorted(numbers)
            await self.native.settle([one.receipt for one in pulled], "dead_letter")

    async def set_paused(self, paused):
        await self.native.admin.alter_subscription(
            self.topic, self.subscription, paused=paused, allow_data_loss=True
        )

    async def protect(self):
        await self.native.admin.alter_topic(self.topic, protected=True)

    async def consume(self):
        """Consumes from the queue and its neighbours. A queue that was deleted has nothing."""
        await self._drain(self.topic, self.subscription)
        for name in self.neighbours:
            await self._drain(name, "queue")

    async def consume_delayed(self):
        """Waits at the queue, and so gets the message before a limit can remove it."""
        await asyncio.sleep(self.due_in_s - 1)
        await self._drain(self.topic, self.subscription, wait_ms=2_000)
        await self.consume()

    async def _drain(self, topic, subscription, wait_ms=0):
        with suppress(NotFound):
            while pulled := await self.native.pull(topic, subscription, 100, wait_ms=wait_ms):
                self.received += [int(one.record.value) for one in pulled]
                await self.native.settle([one.receipt for one in pulled])

    async def consume_kept_letters(self):
        for topic, kept_by in [self.address.values(), *((n, "queue") for n in self.neighbours)]:
            with suppress(NotFound):
                await self.finish(await self.native.admin.redrive(topic, kept_by=kept_by))
                await self._drain(topic, kept_by)

    async def note_events(self):
        """Adds the messages that the event log ascribes to callers. A move removes none."""
        events = await self.native.admin.list_events(topic=self.topic)
        removals = [one for one in events if one.principal and one.operation != "Redrive"]
        if count := sum(one.messages for one in removals):
            self.announced["event log"] = count

    async def finish(self, operation):
        """Returns the last state of an operation."""
        async for latest in self.native.admin.watch_operation(operation.operation_id):
            operation = latest
        return operation

    async def _read(self):
        async with self.native.reader(self.topic, start="earliest", follow=False) as reader:
            self.readable |= {int(one.value) async for one in reader}


class Queue(Scene):
    """Is a declared queue, whose topic was created for it."""

    async def create(self):
        await self._declare()

    async def _declare(self, **fields):
        request = DeclareQueueRequest(
            name=self.name,
            namespace=self.namespace,
            config={"durable": True},
            shared=self.is_shared,
            **fields,
        )
        await ask(self.clients.cluster, 1, methods.DECLARE_QUEUE, request)


class UnroutedQueue(Queue):
    """Has a dead-letter exchange that does not exist, for which its kept letters wait."""

    async def create(self):
        await self._declare(policy={"dead_letter_exchange": "missing"})


class FullQueue(Queue):
    """Drops its oldest message if another one arrives."""

    lacks = Condition.DELAYED

    async def fill(self):
        await super().fill()
        await self._declare(policy={"length_max": len(self.waiting)})


class Subscription(Scene):
    """Is a queue subscription of a topic that keeps consumed records."""

    retention_consumed = False
    kind = "queue"

    async def create(self):
        await self._create_topic()
        await self.native.admin.create_subscription(self.topic, self.subscription, kind=self.kind)

    async def _create_topic(self):
        placement = admin.PLACEMENT_SHARED if self.is_shared else admin.PLACEMENT_DEDICATED
        await self.native.admin.create_topic(
            self.topic, placement=placement, retention_consumed=self.retention_consumed
        )


class Topic(Subscription):
    """Has a message as long as its subscription or a reader can get it."""

    async def consume(self):
        with suppress(NotFound):
            await self._read()
        await super().consume()


class LargeTopic(Topic):
    """Exceeds the lowest retention in bytes."""

    padding = 200_000


class Stream(Subscription):
    """Is a stream subscription, which has the records that its next consumer gets."""

    kind = "stream"
    lacks = Condition.KEPT_LETTERS | Condition.DELAYED

    async def consume(self):
        with suppress(NotFound):
            async with self.native.consumer(self.topic, self.subscription) as consumer:
                while records := await consumer.getmany(100, timeout_ms=_ASSIGNMENT_MS):
                    self.readable |= {int(one.value) for one in records}

    async def consume_kept_letters(self):
        """It has none."""


class BareTopic(Stream):
    """Has no subscription, so that only its own settings keep its records."""

    lacks = Stream.lacks | Condition.PAUSED

    async def create(self):
        await self._create_topic()

    async def consume(self):
        with suppress(NotFound):
            await self._read()


class StreamQueue(BareTopic):
    async def create(self):
        await self.native.routing.declare_queue(self.name, stream=True)


class WaitingTopic(BareTopic):
    """Keeps its records until its first subscription has consumed them."""

    retention_consumed = True


async def moment():
    """Waits for the effect of a command that has no reply."""
    await asyncio.sleep(0.5)
