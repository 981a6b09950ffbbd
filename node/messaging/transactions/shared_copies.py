"""Stores a transaction's large message once per shared group, instead of once per queue.

An exchange can copy a message to many queues in the same shared Raft group, their *host*. One log
entry then carries the batch for all of them. `StepRunner` tries this before its ordinary appends.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_each
from node.base.work.steps import slices
from node.log.produce.group_requests import GroupRequests
from node.messaging.transactions.work import PartitionWork
from node.partition.commands import TransactionRef
from node.store.replica import codec
from node.v1.shared_pb2 import AppendCopiesRequest


@dataclass(eq=False)
class SharedCopies:
    """Serves one attempt of a step. A batch that it does not store is left to an ordinary append,
    with all later ones of that partition."""

    requests: GroupRequests
    transaction: TransactionRef
    batch_numbers: Iterator[int]
    deadline: Deadline

    async def write(self, partitions: Mapping[int, PartitionWork]) -> None:
        """Stores the shared batches, and removes them from `partitions`. Raises RequestRefused."""
        by_host: dict[int, list[PartitionWork]] = {}
        for work in partitions.values():
            if self._has_large_copies(work):
                by_host.setdefault(self.requests.host_of(work.batches[0].topic), []).append(work)
        hosts = [host_id for host_id, works in by_host.items() if host_id and len(works) > 1]
        if hosts:
            await ask_each(hosts, lambda host_id: self._write_group(host_id, by_host[host_id]))

    def _has_large_copies(self, work: PartitionWork) -> bool:
        if work.acks or work.positions or not all(batch.is_copy for batch in work.batches):
            return False
        return any(self.requests.stores_once(len(batch.data)) for batch in work.batches)

    async def _write_group(self, host_id: int, works: list[PartitionWork]) -> None:
        """Each round groups the partitions by their next batch, and stores the shared batches."""
        while works:
            by_batch: dict[bytes, list[PartitionWork]] = {}
            for work in works:
                by_batch.setdefault(bytes(work.batches[0].data), []).append(work)
            works = []
            for batch, sharers in by_batch.items():
                if len(sharers) > 1:
                    for chunk in slices(sharers, self.requests.copies_max(len(batch))):
                        works += await self._store(host_id, batch, list(chunk))

    async def _store(
        self, host_id: int, batch: bytes, works: list[PartitionWork]
    ) -> list[PartitionWork]:
        """Returns the work of the partitions that have stored the batch and have another."""
        request = AppendCopiesRequest(
            batches=[batch],
            numbers=[work.batches[0].topic.number for work in works],
            batch_places=[0] * len(works),
            transaction=codec.encode_transaction(self.transaction),
            batch_number=next(self.batch_numbers),
        )
        response = await self.requests.send(host_id, request, self.deadline)
        stored = [work for index, work in enumerate(works) if index not in response.unstored]
        for work in stored:
            del work.batches[0]
        return [work for work in stored if work.batches]
