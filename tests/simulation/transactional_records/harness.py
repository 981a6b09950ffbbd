"""Acts as the coordinator of transactions on the topic `t`, so that a test decides each step."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from node.base.rpc.call import Deadline
from node.partition.commands import EndTransaction, TransactionRef
from node.partition.machine import PartitionMachine
from node.store.metadata.partition_router import propose
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import create
from tests.simulation.cluster import SimCluster
from tests.simulation.compaction.harness import merged
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import at, batch_of, deliveries, group_of, read, store


def records(*values: str | Record) -> list[Record]:
    return [Record(value=one.encode()) if isinstance(one, str) else one for one in values]


def texts(found: dict[int, Record]) -> list[str]:
    return [record.value.decode() for record in found.values()]


class Transactor:
    """Writes to partition 0."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self._numbers = count(1)

    @property
    def machine(self) -> PartitionMachine:
        leader = self.cluster.leader(group_of(self.cluster))
        assert leader is not None
        return leader.store.machine

    async def begin(self, *values: str | Record) -> TransactionRef:
        ref = TransactionRef(next(self._numbers), 1, 1)
        await self.send(ref, *values)
        return ref

    async def send(self, ref: TransactionRef, *values: str | Record) -> int:
        """Appends through any node, and returns the base offset."""
        node = self.cluster.random.choice([n for n in self.cluster.nodes.values() if n.is_up])
        deadline = Deadline(30)
        topic = await node.broker.router.topic("t", None, deadline)
        batch = batch_of(records(*values)).SerializeToString()
        response = await node.services._producing.append_transactional(
            topic, 0, batch, ref, next(self._numbers), deadline
        )
        return response.base_offset

    async def end(self, ref: TransactionRef, *, commit: bool) -> None:
        for _ in range(300):
            if (leader := self.cluster.leader(group_of(self.cluster))) is not None:
                with suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown):
                    await propose(leader, EndTransaction(leader.store.stamp(), ref, commit))
                    return
            await asyncio.sleep(0.1)
        raise AssertionError("the transaction was not ended")

    async def run(self, *values: str | Record, commit: bool) -> None:
        await self.end(await self.begin(*values), commit=commit)

    async def write(self, *values: str | Record) -> None:
        """Stores records outside of transactions."""
        await store(self.cluster, batch_of(records(*values)))

    async def read(self, node_id: int = 1, **fields: Any) -> list[str]:
        responses = await read(self.cluster, node_id, partitions=[at(0, offset=0)], **fields)
        return texts(merged(deliveries(responses)))


# Checkpoints are frequent, so that the replicas soon reclaim aborted batches.
_HOST = {"checkpoint_entries_max": 10, "tail_bytes_max": 256, "trimmed_bytes_max": 0}


@simulated(nodes=3, host=_HOST, broker={"retention_interval_ms": 500}).extend
async def with_transactor(cluster, **config):
    await create(cluster, 1, "t", **config)
    yield Transactor(cluster)
