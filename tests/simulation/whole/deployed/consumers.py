"""Consumes or browses a queue through each protocol, as a Subscribe step describes it."""

from kafka.protocol.consumer.group import OffsetCommitRequest

from node.protocols.activemq.openwire.commands import AckType, WireQueue
from node.protocols.amqp import methods as m
from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp10.client import Transaction, address_of
from tests.simulation.kafka import records
from tests.simulation.matrix.receivers import dispatched_text
from tests.simulation.sqs.harness import Sqs
from tests.simulation.whole.layout import SUBSCRIPTION

_LEASE_S = 300
_ALL_OUTCOMES = ("ack", "reject", "release", "fail", "commit", "rollback")


class Consumer:
    """`receive` returns pairs of a body and a handle for `settle`, without waiting for any."""

    outcomes = _ALL_OUTCOMES
    pulls = False
    can_browse = False
    reads_streams = True

    def __init__(self, connections, step, *, is_stream):
        self.connections = connections
        self.step = step
        self.queue = step.queue
        self.is_stream = is_stream
        self.is_browser = step.is_browser and self.can_browse and not is_stream
        self.is_paused = False
        self.held = []

    @property
    def removes(self):
        """Whether its settlements take messages out of the queue."""
        return not (self.is_stream or self.is_browser)

    @property
    def room(self):
        return 0 if self.is_paused else self.step.prefetch - len(self.held)

    async def open(self):
        """A consumer that pulls has nothing to open."""

    async def pause(self):
        self.is_paused = True

    async def leave(self):
        for _, handle in self.held:
            if self.removes and "release" in self.outcomes:
                await self.settle(handle, "release")


class Native(Consumer):
    outcomes = ("ack", "reject", "release", "fail")
    pulls = True
    can_browse = True

    async def receive(self):
        client = self.connections.native
        if self.is_stream:
            values = await self.connections.site.values(self.queue, client)
            return [(value.decode(), None) for value in values]
        if self.is_browser:
            found = client.admin.browse_records(self.queue, SUBSCRIPTION)
            return [(one.record.value.decode(), None) async for one in found]
        pulled = await client.pull(self.queue, SUBSCRIPTION, self.room, lease_ms=_LEASE_S * 1000)
        return [(one.record.value.decode(), one.receipt) for one in pulled]

    async def settle(self, receipt, outcome):
        if self.removes:
            action = {"reject": "dead_letter", "fail": "retry"}.get(outcome, outcome)
            await self.connections.native.settle([receipt], action)


class Amqp(Consumer):
    outcomes = ("ack", "reject", "release", "fail")

    async def open(self):
        self._channel = await self.connections.amqp()
        await self._channel.call(m.BasicQos(prefetch_count=self.step.prefetch))
        arguments = {"x-stream-offset": "first"} if self.is_stream else {}
        self._tag = await self._channel.consume(self.queue, arguments=arguments)

    async def receive(self):
        arrived = await self._channel.take(len(self._channel.pending()))
        return [(one.body.decode(), one.delivery_tag) for one in arrived]

    async def settle(self, tag, outcome):
        if outcome == "ack":
            self._channel.ack(tag)
        else:
            self._channel.send(m.BasicReject(delivery_tag=tag, requeue=outcome != "reject"))

    async def pause(self):
        await self._channel.call(m.BasicCancel(consumer_tag=self._tag))

    async def leave(self):
        await self._channel.close()


class Amqp10(Consumer):
    def _source(self):
        return address_of(self.queue)

    async def open(self):
        self._session = await self.connections.amqp10()
        self._link = await self._session.receiver(self._source(), self.step.prefetch)

    async def receive(self):
        arrived = await self._link.take(len(self._link.deliveries))
        return [(one.content.decode(), one) for one in arrived]

    async def settle(self, delivery, outcome):
        if outcome in ("commit", "rollback"):
            transaction = await Transaction.begin(self._session)
            self._link.settle(delivery, transaction.accepted)
            await transaction.end(fail=outcome == "rollback")
        else:
            states = {"ack": p.ACCEPTED, "reject": p.Rejected(), "release": p.RELEASED}
            self._link.settle(delivery, states.get(outcome, p.DELIVERY_FAILED))
        if not self.is_paused and not self._link.ended:
            self._link.flow(self._link.credit + 1)

    async def pause(self):
        self.is_paused = True
        await self._link.echo(0)

    async def leave(self):
        await self._session.end()


class Qpid(Amqp10):
    can_browse = True

    def _source(self):
        mode = "copy" if self.is_browser else None
        return p.Source(address=f"queue://{self.queue}", distribution_mode=mode)


class Stomp(Consumer):
    can_browse = True

    async def open(self):
        self._client = await self.connections.stomp()
        await self._client.subscribe(
            f"/queue/{self.queue}",
            "client-individual",
            activemq={"prefetchSize": self.step.prefetch},
            browser="true" if self.is_browser else None,
        )

    async def receive(self):
        arrived = await self._client.take_within(0)
        return [(one.body.decode(), one) for one in arrived if one.headers.get("browser") != "end"]

    async def settle(self, message, outcome):
        if outcome == "ack":
            await self._client.ack(message)
        elif outcome in ("commit", "rollback"):
            await self._client.call("BEGIN", transaction="t")
            await self._client.ack(message, transaction="t")
            await self._client.call("COMMIT" if outcome == "commit" else "ABORT", transaction="t")
        else:
            await self._client.nack(message, requeue=None if outcome == "reject" else "true")

    async def leave(self):
        await self._client.call("DISCONNECT")


class OpenWire(Consumer):
    outcomes = ("ack", "reject", "commit", "rollback")
    can_browse = True

    async def open(self):
        self._client = await self.connections.openwire()
        self._consumer = await self._client.consume(
            WireQueue(self.queue), self.step.prefetch, is_browser=self.is_browser
        )

    async def receive(self):
        arrived = await self._consumer.take(len(self._consumer.dispatches))
        return [(dispatched_text(one), one) for one in arrived if one.message is not None]

    async def settle(self, dispatch, outcome):
        client = self._client
        transaction = client.begin()[0] if outcome in ("commit", "rollback") else None
        kind = AckType.POISON if outcome == "reject" else AckType.INDIVIDUAL
        self._consumer.ack([dispatch], kind, transaction=transaction)
        if transaction:
            await (client.commit if outcome == "commit" else client.rollback)(transaction)

    async def leave(self):
        await self._client.close()


class SqsWorker(Consumer):
    outcomes = ("ack", "release", "fail")
    pulls = True
    reads_streams = False

    async def receive(self):
        call = self.connections.sqs
        arrived = await call(Sqs.receive, self.queue, self.room, VisibilityTimeout=_LEASE_S)
        return [(one["Body"], one) for one in arrived]

    async def settle(self, message, outcome):
        if outcome == "ack":
            await self.connections.sqs(Sqs.delete, self.queue, message)
        else:
            await self.connections.sqs(Sqs.hide, self.queue, message, 0)


class Redis(Consumer):
    outcomes = ("ack",)
    pulls = True
    reads_streams = False

    async def open(self):
        self._client = await self.connections.redis()

    async def receive(self):
        group = "GROUP", SUBSCRIPTION, self.step.consumer, "COUNT", self.room
        streams = await self._client.call("XREADGROUP", *group, "STREAMS", self.queue, ">")
        return [
            (fields[fields.index(b"value") + 1].decode(), entry_id)
            for _, entries in streams or ()
            for entry_id, fields in entries
        ]

    async def settle(self, entry_id, _outcome):
        await self._client.call("XACK", self.queue, SUBSCRIPTION, entry_id)


class KafkaGroup(Consumer):
    """Reads the queue's topic beside the queue, and commits at once."""

    outcomes = ()
    pulls = True
    removes = False

    async def receive(self):
        described = await self.connections.native.admin.describe_topic(self.queue)
        start = described.partitions[0].earliest_offset
        for client in self.connections.kafka():
            (found,) = await records.fetch(client, start, topic=self.queue, max_wait_ms=0)
            if not found.error_code:
                await self._commit(max(records.values_in(found), default=start - 1) + 1)
                break
        return []  # The topic also has records that the queue has settled or filtered.

    async def _commit(self, offset):
        entry = OffsetCommitRequest.OffsetCommitRequestTopic
        one = entry.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
        request = OffsetCommitRequest(
            group_id="app",
            member_id="",
            generation_id_or_member_epoch=-1,
            topics=[entry(name=self.queue, partitions=[one])],
        )
        for client in self.connections.kafka():
            if not (await client.call(request, 8)).topics[0].partitions[0].error_code:
                self.connections.site.world.facts["deployment: offsets committed by Kafka"] += 1
                break


CONSUMERS = {
    "native": Native,
    "amqp": Amqp,
    "amqp10": Amqp10,
    "qpid": Qpid,
    "stomp": Stomp,
    "openwire": OpenWire,
    "sqs": SqsWorker,
    "redis": Redis,
    "kafka": KafkaGroup,
}
