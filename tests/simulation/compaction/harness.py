"""Runs scenarios on the compacted topic `t`, and keeps a model of what was written to it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from node.base.records.compression import decompressed
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record, RecordBatch
from tests.simulation.admin_harness import ask, create
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import at, batch_of, deliveries, group_of, read


def delivered(delivery: pb.Delivery) -> dict[int, Record]:
    """Returns the records by offset. Of a lease, it returns only those in its ranges."""
    batch = RecordBatch.FromString(decompressed(delivery.batch.SerializeToString()))
    deltas = batch.offset_deltas or range(batch.record_count)
    offsets = [delivery.base_offset + delta for delta in deltas]
    records = dict(zip(offsets, batch.records.records, strict=True))
    if not delivery.ranges:
        assert (offsets[0], offsets[-1] + 1) == (delivery.base_offset, delivery.next_offset)
        return records
    return {n: records[n] for one in delivery.ranges for n in range(one.first, one.last + 1)}


def merged(received: Iterable[pb.Delivery]) -> dict[int, Record]:
    pairs = [pair for delivery in received for pair in delivered(delivery).items()]
    assert len(dict(pairs)) == len(pairs), "a record came twice"
    return dict(pairs)


class CompactedTopic:
    """`written` has every record at its offset."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.group_id = group_of(cluster)
        self.written: list[Record] = []

    async def write(self, *records: Record, compressed: bool = False) -> pb.ProduceRequest:
        """Repeats the batch through any node until it is stored."""
        batch = batch_of(records, compressed=compressed)
        request = pb.ProduceRequest(topic="t", partition=0, batch=batch)
        request.producer.producer_id = request.producer.epoch = 1
        request.producer.base_sequence = len(self.written)
        for _ in range(200):
            node = self.cluster.random.choice([n for n in self.cluster.nodes.values() if n.is_up])
            channel = self.cluster.clients.channel(node.client_endpoint)
            try:
                response = await channel.unary(methods.PRODUCE, request, timeout_s=5.0)
            except CallFailed:
                await asyncio.sleep(0.1)
            else:
                assert response.base_offset == len(self.written)
                self.written += records
                return request
        raise AssertionError("the batch was not stored")

    async def write_keys(self, keys: str) -> pb.ProduceRequest:
        """Writes one batch with a record per letter. A capital letter stands for a tombstone."""
        return await self.write(
            *(
                Record(key=key.lower().encode(), value=None if key.isupper() else b"%d" % offset)
                for offset, key in enumerate(keys, len(self.written))
            )
        )

    async def write_randomly(self, batches: int, *, keys: int) -> None:
        """Mixes batch sizes, compression, long and empty keys, and keys that never return."""
        random = self.cluster.random
        for _ in range(batches):
            records = []
            for _ in range(random.choice([1, 1, 3, 20])):
                number = random.randrange(keys if random.random() < 0.95 else 1 << 30)
                key = b"%d" % number * random.choice([1, 20]) if number else b""
                value = random.randbytes(random.choice([0, 50, 300]))
                records.append(Record(key=key, value=None if random.random() < 0.1 else value))
            await self.write(*records, compressed=random.random() < 0.3)

    def latest(self, *, tombstones: bool = True) -> dict[int, Record]:
        """Returns what a complete compaction leaves."""
        offsets = {record.key: offset for offset, record in enumerate(self.written)}
        return {
            offset: self.written[offset]
            for offset in sorted(offsets.values())
            if tombstones or self.written[offset].HasField("value") or offset == self.end - 1
        }

    @property
    def end(self) -> int:
        return len(self.written)

    async def read(self, node_id: int = 1, first: int = 0, **fields: Any) -> dict[int, Record]:
        wanted = at(0, offset=first, until_offset=fields.pop("until_offset", None))
        return merged(deliveries(await read(self.cluster, node_id, partitions=[wanted], **fields)))

    async def alter(self, **config: Any) -> None:
        request = admin.AlterTopicRequest(name="t", config=config, allow_data_loss=True)
        await ask(self.cluster, 1, methods.ALTER_TOPIC, request)

    async def becomes(self, offsets: Iterable[int]) -> None:
        """Waits until every replica has exactly these records."""
        expected = {offset: self.written[offset] for offset in offsets}

        def is_reached() -> bool:
            machines = [local.store.machine for local in self.cluster.replicas(self.group_id)]
            states = [(machine.next_offset, machine.count_records()) for machine in machines]
            return states == [(self.end, len(expected))] * len(self.cluster.nodes)

        await self.cluster.until(is_reached, f"{len(expected)} records on all replicas")
        for node_id in self.cluster.nodes:
            assert await self.read(node_id) == expected

    async def stays(self, offsets: Iterable[int], seconds: float = 5.0) -> None:
        await asyncio.sleep(seconds)
        assert list(await self.read()) == list(offsets)

    async def is_reclaimed(self) -> None:
        """Waits until no replica has the index row of a batch without survivors."""

        def is_done() -> bool:
            return all(
                local.store.machine.live_offset(row.base_offset) < row.next_offset
                for local in self.cluster.replicas(self.group_id)
                for row in local.store.index.rows(0)
            )

        await self.cluster.until(is_done, "reclaimed batches")


# Checkpoints are frequent, so that the replicas soon rewrite their logs.
_HOST = {"checkpoint_entries_max": 40, "tail_bytes_max": 4_096, "trimmed_bytes_max": 0}


@simulated(nodes=3, host=_HOST, broker={"retention_interval_ms": 500}).extend
async def with_compaction(cluster, **config):
    await create(cluster, 1, "t", **{"compaction": True, **config})
    yield CompactedTopic(cluster)
