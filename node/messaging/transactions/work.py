"""Holds the work of one Transact request, a *step*, divided among the partitions.

planner.py builds it, and steps.py writes it. A partition's work consists of batches to append and
of *inputs*, the acknowledgements and stream positions of the records that were consumed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cluster.api import RandomSource
from node.base.records.batches import split_by_partition
from node.base.records.ingest import is_costly
from node.base.rpc.call import Deadline
from node.base.work.pace import in_turns
from node.base.work.steps import completed
from node.messaging.routing.submission import RoutedMessage
from node.partition.commands import PositionCommit, TransactionRef
from node.partition.queues.update import QueueAcks
from node.store.metadata.topics.key_hashes import partitioner_of
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.admin_pb2 import KEY_HASH_UNSPECIFIED, KeyHash

BATCH_RECORDS_MAX = 1_000
BATCH_BYTES_MAX = 1 << 20
_RANGES_PER_COMMAND = 20_000  # A range is a range of acknowledged offsets.
# These express the cost of records, and of a further request, as that of ranges.
_RECORDS_PER_RANGE = 4
_RANGES_PER_REQUEST = 10


class PlannedBatch(NamedTuple):
    """A batch of records for one partition."""

    topic: Topic
    partition: int
    data: bytes | memoryview
    is_keyed: bool  # The topic's slot map chose the partition.
    is_copy: bool = False  # It comes from an exchange, and is dropped if its queue is deleted.
    # Replaces the ordinary append. It gets the batch's number, and whether to commit.
    write: Callable[[TransactionRef, int, Deadline, bool], Awaitable[None]] | None = None
    follows_inputs: bool = False  # It is written only after all inputs of the step are accepted.
    records: tuple[bytes, ...] = ()  # They are known if `data` is just the `batch_of` them.
    key_hash: KeyHash = KEY_HASH_UNSPECIFIED  # It has placed the keys if the topic sets no hash.

    @property
    def partition_epoch(self) -> int:
        """The epoch that the partition checks, or 0 for none."""
        return self.topic.partition_epoch if self.is_keyed else 0


@dataclass(slots=True)
class PartitionWork:
    batches: list[PlannedBatch] = field(default_factory=list)  # in order
    acks: list[QueueAcks] = field(default_factory=list)
    positions: list[PositionCommit] = field(default_factory=list)

    def inputs(self) -> list[tuple[list[QueueAcks], list[PositionCommit]]]:
        """Divides the acknowledgements and positions into commands that apply quickly."""
        parts: list[tuple[list[QueueAcks], list[PositionCommit]]] = []
        part_cost = 0  # of the last part, in ranges
        for acks in self.acks:
            # `acknowledged` has three numbers for each range, of which the last is its length.
            range_count = len(acks.acknowledged) // 3 + len(acks.given_up)
            record_count = sum(acks.acknowledged[2::3])
            cost = _RANGES_PER_REQUEST + range_count + record_count // _RECORDS_PER_RANGE
            part_cost += cost
            if part_cost > _RANGES_PER_COMMAND or not parts:
                parts.append(([], []))
                part_cost = cost
            last_acks, _ = parts[-1]
            last_acks.append(acks)
        if self.positions:
            parts = parts or [([], [])]
            _, last_positions = parts[-1]
            last_positions.extend(self.positions)
        return parts

    @property
    def command_count(self) -> int:
        return len(self.batches) + len(self.inputs())

    @property
    def fits_one_entry(self) -> bool:
        """Whether it has at most one ordinary append, and one command with inputs."""
        is_ordinary = all(batch.write is None for batch in self.batches)
        return is_ordinary and len(self.batches) <= 1 and len(self.inputs()) <= 1


class StepWork:
    """`partitions` has the work by group id. `transient` has the messages for queues in the memory
    of nodes, which take no part in the transaction and receive them after its commit."""

    def __init__(self, random: RandomSource) -> None:
        self.partitions: dict[int, PartitionWork] = {}
        self.transient: list[RoutedMessage] = []
        self.size = 0
        self.held_bytes = 0  # Copies that share a batch count once.
        self.has_inputs_last = False  # They are prepared only after all batches are stored.
        self._held_ids: set[int] = set()  # the `id` of each batch in `held_bytes`
        self._random = random
        self._keyless: dict[int, int] = {}  # the partition of records without a key, by topic

    def of(self, group_id: int) -> PartitionWork:
        if (work := self.partitions.get(group_id)) is None:
            work = self.partitions[group_id] = PartitionWork()
        return work

    def add(self, batch: PlannedBatch) -> None:
        self.of(batch.topic.group_ids[batch.partition]).batches.append(batch)
        self.size += len(batch.data)
        if id(batch.data) not in self._held_ids:
            self._held_ids.add(id(batch.data))
            self.held_bytes += len(batch.data)

    async def split(
        self,
        topic: Topic,
        data: bytes | memoryview,
        *,
        is_copy: bool = False,
        partition: int | None = None,
        records: tuple[bytes, ...] = (),
        key_hash: KeyHash = KEY_HASH_UNSPECIFIED,
    ) -> None:
        """Adds a batch whose records go to the partitions of their keys, unless one is given.
        Raises BatchRefused."""
        if partition is not None or topic.partitions == 1:
            is_keyed = partition is None
            self.add(PlannedBatch(topic, partition or 0, data, is_keyed, is_copy, records=records))
            return
        if topic.number not in self._keyless:
            self._keyless[topic.number] = self._random.randrange(0, topic.partitions)
        steps = split_by_partition(
            data,
            partition_of=partitioner_of(topic, key_hash),
            partition_of_group=partitioner_of(topic),
            keyless_partition=self._keyless[topic.number],
            uncompressed_bytes_max=settings_of(topic).limits.batch_bytes_max,
        )
        shares = await in_turns(steps) if is_costly(data) else completed(steps)
        for share in shares:
            self.add(
                PlannedBatch(
                    topic,
                    share.partition,
                    share.batch,
                    is_keyed=True,
                    is_copy=is_copy,
                    key_hash=key_hash,
                )
            )

    def phases(self) -> list[dict[int, PartitionWork]]:
        """Returns a copy of the work as one phase, or as two if the inputs come first or last."""
        parts = self.partitions.items()
        inputs_are_first = any(batch.follows_inputs for _, work in parts for batch in work.batches)
        if not (inputs_are_first or self.has_inputs_last):
            return [{group_id: replace(work, batches=work.batches[:]) for group_id, work in parts}]
        inputs = {group_id: replace(work, batches=[]) for group_id, work in parts}
        batches = {group_id: PartitionWork(work.batches[:]) for group_id, work in parts}
        return [inputs, batches] if inputs_are_first else [batches, inputs]

    @property
    def input_groups(self) -> list[int]:
        return [group for group, work in self.partitions.items() if work.acks or work.positions]

    @property
    def is_one_command(self) -> bool:
        return sum(work.command_count for work in self.partitions.values()) == 1
