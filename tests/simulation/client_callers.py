"""Callers that are the Python client library itself, for random runs of whole brokers:

    Producing    a client and its producer after the other, each for a while: small buffers, awaits
                 that are cancelled, an end at any moment
    Reading      the same with readers that commit their positions and go on from them
    Settings     changes how much the topic takes

    python -m tests.simulation.client_callers --seeds 0..100 [--storm]

plays them alone: over connections that break and go silent, and with --storm through all faults of
nodes (broker_faults.py). Nothing may be left of a client that was closed: no task, no waiter and no
byte of its buffer; and what its records were told must be true.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from random import Random

import quorumq
from quorumq import errors
from quorumq.testing.in_process import InProcessChannel, InProcessNetwork, InProcessServer
from quorumq.v1 import admin_pb2
from tests.simulation.callers import BROKEN_RULES, Caller
from tests.simulation.cluster import SimCluster
from tests.simulation.ledger import Ledger, StreamOrder

TOPIC = "t"
BUFFER_BYTES = [4_000, 50_000, 32 << 20]
DELIVERY_TIMEOUT_MS = [3_000, 20_000]
ENDED_WITHIN_S = 45.0  # any call of the library, the longest of its time limits and some more
LARGE = 5_000


class Wires(InProcessNetwork):
    """What connects one client with the nodes."""

    def __init__(self, cluster: SimCluster, random: Random) -> None:
        super().__init__(self._delay_s)
        self.silent: set[str] = set()  # endpoints from which nothing comes, not even an end
        self.channels: list[InProcessChannel] = []
        self._cluster = cluster
        self._random = random

    def channel(self, endpoint: str) -> InProcessChannel:
        self.channels = [channel for channel in self.channels if channel.is_used]
        self.channels.append(super().channel(endpoint))
        return self.channels[-1]

    def server(self, endpoint: str) -> InProcessServer | None:
        return self._cluster.clients.server(endpoint)

    def _delay_s(self, endpoint: str) -> float:
        return 1e6 if endpoint in self.silent else self._random.uniform(0.0001, 0.001)

    async def trouble(self) -> None:
        """For ever, until cancelled."""
        while True:
            await asyncio.sleep(self._random.uniform(0.0, 3.0))
            channel = self._random.choice(self.channels)
            if self._random.random() < 0.8:
                channel.cut()
            else:
                self.silent.add(channel.endpoint)
                await asyncio.sleep(self._random.choice([0.5, 20.0]))
                self.silent.clear()
                channel.cut()


class ClientCaller(Caller):
    """`live` uses one client; what is left of it is checked. `is_troubled`: its connections break,
    until it is enough."""

    def __init__(self, *args: object, is_troubled: bool) -> None:
        super().__init__(*args)  # type: ignore[arg-type]
        self.is_troubled = is_troubled

    async def run(self) -> None:
        while not self.enough:
            await self.some_node()
            await self._live()
            await self.pause()

    async def live(self, client: quorumq.Client) -> None:
        raise NotImplementedError

    async def _live(self) -> None:
        wires = Wires(self.cluster, Random(self.random.random()))
        servers = [node.client_endpoint for node in self.cluster.nodes.values()]
        rng = Random(self.random.random())
        try:
            client = await quorumq.connect(servers, channels=wires.channel, rng=rng)
        except errors.Unavailable:
            return
        trouble = asyncio.ensure_future(wires.trouble()) if self.is_troubled else None
        try:
            await self.live(client)
        finally:
            if trouble is not None:
                trouble.cancel()
                await asyncio.wait([trouble])
            await ends(client.__aexit__(KeyboardInterrupt, None, None), "the end of a client")
        assert not len(client.connection.tasks), f"{self.name}: tasks of a closed client"
        left = [channel.endpoint for channel in wires.channels if channel.is_used]
        assert not left, f"{self.name}: channels to {left} are left"
        self.ledger.facts["clients"] += 1

    async def a_while(self) -> None:
        """Until a life ends."""
        await asyncio.sleep(self.random.choice([0.05, 0.5, 2.0]))


async def ends[T](waiting: Awaitable[T], what: str) -> T:
    """No call of the library waits for ever."""
    try:
        async with asyncio.timeout(ENDED_WITHIN_S) as limit:
            return await waiting
    except TimeoutError:
        assert not limit.expired(), f"{what} does not come within {ENDED_WITHIN_S} s"
        raise


def passes(error: errors.QuorumqError) -> None:
    """It is one of trouble that passes, not of something wrong."""
    assert error.retriable or not error.outcome_known, f"{error!r}"


class Producing(ClientCaller):
    async def live(self, client: quorumq.Client) -> None:
        random = self.random
        idempotent = random.random() < 0.8
        buffer_bytes_max = random.choice(BUFFER_BYTES)
        producer = client.producer(
            TOPIC,
            name=self.name if idempotent and random.random() < 0.3 else None,
            idempotent=idempotent,
            linger_ms=random.choice([0, 5]),
            batch_bytes_max=random.choice([100, 4_000]),
            in_flight_max=random.choice([1, 4, 64]),
            buffer_bytes_max=buffer_bytes_max,
            compression=random.choice([None, "zstd"]),
            delivery_timeout_ms=random.choice(DELIVERY_TIMEOUT_MS),
            open_timeout_ms=10_000,
        )
        try:
            await producer.start()
        except errors.QuorumqError as error:
            passes(error)
            return
        life = _Life(self, producer, is_ordered=idempotent)
        senders = [asyncio.ensure_future(life.send()) for _ in range(random.choice([1, 3]))]
        await self.a_while()
        try:
            await self._end(client, producer, life, senders)
        finally:
            for sender in senders:
                await ends(sender, f"{self.name}: an end of sending")
        life.account()
        _nothing_is_left(producer)

    async def _end(
        self,
        client: quorumq.Client,
        producer: quorumq.Producer,
        life: _Life,
        senders: list[asyncio.Future[None]],
    ) -> None:
        how = self.random.choice(["rest", "close", "cancelled close", "abort", "client"])
        self.ledger.facts[f"end by {how}"] += 1
        try:
            if how == "rest":
                life.enough = True
                for sender in senders:
                    await ends(sender, f"{self.name}: an end of sending")
                await self._rest(producer)
            elif how == "cancelled close":
                async with asyncio.timeout(self.random.choice([0.0, 0.01, 1.0])):
                    await producer.close()
            elif how == "client":
                await ends(client.close(), f"{self.name}: close of the client")
            elif how == "close":
                await ends(producer.close(), f"{self.name}: close")
        except errors.QuorumqError, TimeoutError:
            pass  # records that failed: their futures are asked
        producer.abort()

    async def _rest(self, producer: quorumq.Producer) -> None:
        """All has been told, so all room is free."""
        to = producer._accumulator
        assert to is not None
        try:
            await ends(producer.flush(), f"{self.name}: flush")
        finally:
            if not producer.closed:
                assert not to.batches, f"{self.name}: {len(to.batches)} batches after flush"
                assert to.room == producer._buffer_bytes_max, f"{self.name}: {to.room} bytes free"
                await ends(producer.ready(), f"{self.name}: room")


class _Life:
    """What one producer was given."""

    def __init__(self, caller: Producing, producer: quorumq.Producer, *, is_ordered: bool) -> None:
        self.enough = False
        self._caller = caller
        self._producer = producer
        self._order: StreamOrder | None = None
        if is_ordered:
            self._order = caller.ledger.stream(caller.name)
        self._futures: list[tuple[bytes, bool, quorumq.RecordFuture]] = []

    async def send(self) -> None:
        caller, producer, random = self._caller, self._producer, self._caller.random
        is_full = False
        while not self.enough and not producer.closed:
            try:
                if is_full:
                    await ends(producer.ready(), f"{caller.name}: room")
                    is_full = False
                if random.random() < 0.2:
                    await self._send_and_wait()
                else:
                    for _ in range(random.choice([1, 10])):
                        self._send()
                chance = random.random()
                if chance < 0.1:
                    await ends(producer.ready(), f"{caller.name}: room")
                elif chance < 0.2:
                    async with asyncio.timeout(random.choice([0.0, 0.002, 0.1])):
                        await random.choice([producer.ready, producer.flush])()
            except errors.BufferFull:
                is_full = True
            except TimeoutError:
                caller.ledger.facts["cancelled"] += 1
            except errors.QuorumqError as error:
                self._check(error)
            await caller.pause()

    def _send(self) -> None:
        random, value = self._caller.random, self._value()
        dedup_id = value.decode(errors="replace")[:50] if random.random() < 0.1 else None
        future = self._producer.send(
            value,
            key=random.choice([None, b"key"]),
            partition=random.choice([None, random.randrange(self._caller.partitions)]),
            dedup_id=dedup_id,
        )
        self._caller.ledger.sent(value, future.batch.queue.partition)
        self._futures.append((value, dedup_id is None, future))

    async def _send_and_wait(self) -> None:
        """Cancelled at any moment, sometimes: then nobody knows."""
        caller = self._caller
        value, partition = self._value(), caller.random.randrange(caller.partitions)
        caller.ledger.sent(value, partition)
        limit_s = caller.random.choice([None, None, 0.0, 0.002, 0.1])
        try:
            async with asyncio.timeout(limit_s):
                waiting = self._producer.send_and_wait(value, partition=partition)
                stored = await ends(waiting, f"{caller.name}: an acknowledgement")
        except errors.QuorumqError as error:
            caller.ledger.refused(value, outcome_known=error.outcome_known)
            raise
        caller.ledger.stored(value, stored.offset)

    def _value(self) -> bytes:
        value = self._caller.value()
        return value + bytes(LARGE) if self._caller.random.random() < 0.02 else value

    def _check(self, error: errors.QuorumqError) -> None:
        assert error.reason not in BROKEN_RULES, f"{self._caller.name}: {error!r}"

    def account(self) -> None:
        """The producer has ended: every record was told something."""
        ledger = self._caller.ledger
        for number, (value, is_ordered, future) in enumerate(self._futures):
            assert future.done(), f"{value[:30]!r} was told nothing"
            error = future.exception()
            if error is not None:
                self._check(error)
                ledger.refused(value, outcome_known=error.outcome_known)
                continue
            stored = future.result()
            ledger.stored(value, stored.offset)
            if self._order is not None and is_ordered:
                self._order.stored(stored.partition, number, stored.offset)


def _nothing_is_left(producer: quorumq.Producer) -> None:
    to, delivery = producer._accumulator, producer._delivery
    assert to is not None
    assert delivery is not None
    assert not to.batches, f"{len(to.batches)} batches of a closed producer"
    assert not [batch for queue in delivery._queues for batch in queue.batches()]
    assert not producer._unread or all(batch.resolved for batch in producer._unread)


class Reading(ClientCaller):
    """Sees every record from its committed position on, each once and in order, and the same ones
    when it reads them again. `passed`: offsets of records that are for the queue alone."""

    def __init__(self, *args: object, is_troubled: bool) -> None:
        super().__init__(*args, is_troubled=is_troubled)
        self.got: dict[int, dict[int, bytes | None]] = {p: {} for p in range(self.partitions)}
        self.passed: dict[int, dict[int, None]] = {p: {} for p in range(self.partitions)}
        self._committed: dict[int, set[int]] = {p: {0} for p in range(self.partitions)}
        self._is_subscribed = False

    async def live(self, client: quorumq.Client) -> None:
        client.admin.timeout_ms = 10_000
        try:
            await self._subscribe(client)
            stored = await client.admin.positions(TOPIC, self.name)
        except errors.QuorumqError as error:
            passes(error)
            return
        start = {partition: at.position for partition, at in stored.items()}
        for partition, at in start.items():
            told = self._committed[partition]
            assert at in told, f"{self.name}: position {at} of {partition}, committed were {told}"
            self._committed[partition] = {at}
        reader = client.reader(TOPIC, start=start, timeout_ms=10_000)
        reading = asyncio.ensure_future(self._read(reader, dict(start)))
        await self.a_while()
        how = self.random.choice(["reader", "client", "cancel"])
        if how == "reader":
            await ends(reader.close(), f"{self.name}: close")
        elif how == "client":
            await ends(client.close(), f"{self.name}: close of the client")
        else:
            reading.cancel()
        await ends(asyncio.wait([reading]), f"{self.name}: an end of reading")
        if not reading.cancelled():
            reading.result()

    async def _subscribe(self, client: quorumq.Client) -> None:
        if not self._is_subscribed:
            kind = admin_pb2.SUBSCRIPTION_KIND_STREAM
            await client.admin.create_subscription(TOPIC, self.name, kind=kind, start="earliest")
            self._is_subscribed = True

    async def _read(self, reader: quorumq.Reader, expected: dict[int, int]) -> None:
        random = self.random
        while True:
            try:
                async with asyncio.timeout(random.choice([0.0, 0.01, 0.5])):
                    for _ in range(random.choice([1, 10, 100])):
                        self._take(await anext(reader), expected)
            except TimeoutError:
                self.ledger.facts["cancelled"] += 1
            except errors.Closed:
                return
            except errors.QuorumqError as error:
                passes(error)
                continue
            if random.random() < 0.2:
                await self._commit(reader)

    def _take(self, record: quorumq.Record, expected: dict[int, int]) -> None:
        partition, offset = record.partition, record.offset
        assert offset >= expected[partition], (
            f"{self.name}: offset {offset} of partition {partition} after {expected[partition]}"
        )
        self.passed[partition].update(dict.fromkeys(range(expected[partition], offset)))
        expected[partition] = offset + 1
        before = self.got[partition].setdefault(offset, record.value)
        assert before == record.value, f"{self.name}: another record at offset {offset}"
        self.ledger.facts["read"] += 1

    async def _commit(self, reader: quorumq.Reader) -> None:
        """When it fails or is cancelled, either position may be stored."""
        await ends(reader.start(), f"{self.name}: start")
        positions = reader.positions
        for partition, at in positions.items():
            self._committed[partition].add(at)
        try:
            async with asyncio.timeout(self.random.choice([None, None, 0.0, 0.01])):
                await ends(reader.commit(self.name), f"{self.name}: commit")
        except errors.QuorumqError, TimeoutError:
            return
        self._committed = {partition: {at} for partition, at in positions.items()}
        self.ledger.facts["commits"] += 1

    def check(self, logs: dict[int, list[bytes]]) -> None:
        for partition, got in self.got.items():
            for offset, value in got.items():
                assert logs[partition][offset] == value, f"{self.name}: offset {offset}"
            for offset in self.passed[partition]:
                assert not logs[partition][offset], f"{self.name} was not given offset {offset}"


class Settings(ClientCaller):
    """The topic takes less for a while, and more again."""

    async def live(self, client: quorumq.Client) -> None:
        client.admin.timeout_ms = 10_000
        await self.a_while()
        bytes_max = 1 << 20 if self.enough else self.random.choice([1_000, 4_000, 1 << 20])
        try:
            await client.admin.alter_topic(
                TOPIC, record_bytes_max=bytes_max, batch_bytes_max=bytes_max
            )
        except errors.QuorumqError as error:
            passes(error)


def client_callers(
    cluster: SimCluster, ledger: Ledger, random: Random, partitions: int, *, is_troubled: bool
) -> list[ClientCaller]:
    """Some of each kind."""
    kinds: list[type[ClientCaller]] = [Producing, Producing, Producing, Reading, Settings]
    return [
        kind(
            f"{kind.__name__.lower()}{number}",
            cluster,
            ledger,
            Random(random.random()),
            partitions,
            is_troubled=is_troubled,
        )
        for number, kind in enumerate(kinds)
    ]


if __name__ == "__main__":
    from tests.simulation.client_runs import main

    sys.exit(main())
