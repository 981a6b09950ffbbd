"""Copies small shared topics hundreds at a time, and finds those that have to be copied again.

A copy becomes outdated when its topic receives a record or ends a transaction, because it may then
disagree with the copies of other topics. Each group reports these changes. ConsistentCut (cut.py)
calls `inspect` and `copy_changed` until the copies agree, and create.py then turns `latest_copies`
into packs.

The first LISTED_MAX shared topics and the large ones are *listed*: their rows join each reading of
the catalog, and they are copied like any other topic. All others are *small*. To save memory, this
module knows a small topic only by its number.
"""

from __future__ import annotations

import asyncio
import hashlib
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from node.base.rpc import backup_methods as methods
from node.base.rpc.fan_out import for_each
from node.cli.backup.calls import BackupCalls, PartitionId
from node.cli.backup.partition_copy import Destination
from node.cli.backup.settlement_hold import SettlementHold
from node.cli.backup.transfer import CALLS_AT_ONCE, Pace, TransferProgress
from node.store.metadata.shared.model import slot_of_instance
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic

LISTED_MAX = 64
PACK_TOPICS = 512  # The average number of topics in a file.
_PACK_TOPICS_MAX = 1_500
_GROUPS_AT_ONCE = 4

LatestCopy = tuple[str, dict[int, int]]  # A file's name, and record counts by topic number.

_numbers = partial(array, "Q")  # A compact list, since there may be a million topics.


@dataclass(frozen=True, slots=True)
class CopiedInstances:
    """A stored BackupInstances file, with the topic number and record count of each instance."""

    name: str
    numbers: array[int]
    records: array[int]


@dataclass(slots=True)
class _Group:
    """The progress of copying one shared group."""

    place: PartitionId
    uncopied: array[int] = field(default_factory=_numbers)  # Topics that have no copy yet.
    copies: list[CopiedInstances] = field(default_factory=list)  # oldest first
    recopied: set[int] = field(default_factory=set)  # Topics that may be in several copies.
    # These map each topic that has changed since its copy to the log index of its last change.
    changed_by_write: dict[int, int] = field(default_factory=dict)
    changed_by_dead_letter: dict[int, int] = field(default_factory=dict)
    changed_by_transaction: dict[int, int] = field(default_factory=dict)
    inspected_index: int = 0  # The maps cover the group's log up to this index.
    has_unknown_changes: bool = False  # The maps are incomplete, so every copy counts as outdated.
    inspecting: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def changes(self) -> tuple[dict[int, int], ...]:
        return self.changed_by_write, self.changed_by_dead_letter, self.changed_by_transaction

    def forget_changes(self, numbers: list[int], copied_at_index: int) -> None:
        """Forgets the changes to these topics that a copy at this log index includes."""
        for changes in self.changes:
            if not changes:
                continue
            for number in numbers:
                if changes.get(number, 0) <= copied_at_index:
                    changes.pop(number, None)

    def latest_copies(self, skipped: set[int]) -> Iterator[LatestCopy]:
        """Yields each file with those of its topics that are neither skipped nor in a later one."""
        # For each recopied topic, this counts its copies that the loop has not reached yet.
        later_copies = Counter(
            number for copy in self.copies for number in copy.numbers if number in self.recopied
        )
        for copy in self.copies:
            later_copies.subtract(number for number in copy.numbers if number in later_copies)
            record_counts = {
                number: count
                for number, count in zip(copy.numbers, copy.records, strict=True)
                if not later_copies[number] and number not in skipped
            }
            if record_counts:
                yield copy.name, record_counts


class SmallTopics:
    """Copies the small topics of one backup."""

    def __init__(
        self, calls: BackupCalls, destination: Destination, pace: Pace, progress: TransferProgress
    ) -> None:
        self.has_transactions = False  # Whether any group has reported a transaction.
        self.hidden_count = 0  # Small topics that are omitted, as a restore is still filling them.
        self._calls = calls
        self._destination = destination
        self._pace = pace
        self._progress = progress
        self._listed: set[int] = set()
        self._found = _numbers()  # All shared topics seen so far, in ascending order.
        self._groups: dict[int, _Group] = {}  # by partition of the internal topic

    @property
    def last_number(self) -> int:
        """The highest number of the topics that have been found."""
        return self._found[-1] if self._found else 0

    @property
    def places(self) -> list[PartitionId]:
        """The shared groups that hold small topics."""
        return [group.place for group in self._groups.values()]

    async def listed_rows(self, groups: Topic) -> pb.BackupCatalog:
        """Finds the new shared topics, and returns the catalog rows of all listed ones.

        `groups` is the internal topic whose partitions are the shared groups.
        """
        async for topics in self._calls.shared_topics(self.last_number):
            for topic in topics:
                self._found.append(topic.number)
                if len(self._listed) < LISTED_MAX:
                    self._listed.add(topic.number)
                elif topic.is_hidden:
                    self.hidden_count += 1
                else:
                    slot = slot_of_instance(topic.group_ids[0])
                    if slot not in self._groups:
                        self._groups[slot] = _Group(PartitionId(groups.topic_id, slot))
                    self._groups[slot].uncopied.append(topic.number)
        return await self._calls.topic_rows(numbers=sorted(self._listed))

    async def inspect(self) -> None:
        """Asks each group which topics have changed since it was last asked."""
        await for_each(list(self._groups.values()), self._inspect, CALLS_AT_ONCE)

    async def _inspect(self, group: _Group) -> None:
        async with group.inspecting:
            request = pb.ListTransfersRequest(
                place=group.place.message(), after=group.inspected_index
            )
            changes = await self._calls.call(methods.LIST_TRANSFERS, request)
            group.inspected_index = changes.index
            group.has_unknown_changes |= not changes.is_complete
            group.changed_by_write.update(dict.fromkeys(changes.written, changes.index))
            group.changed_by_dead_letter.update(changes.letters)
            group.changed_by_transaction.update(changes.transactions)
            self.has_transactions |= bool(changes.transactions)

    def outdate_all(self) -> None:
        for group in self._groups.values():
            group.has_unknown_changes = True

    @property
    def misses_letters(self) -> bool:
        """Whether a copy may lack a dead letter, as of the last inspection."""
        return any(
            group.has_unknown_changes or self._only_small(group.changed_by_dead_letter)
            for group in self._groups.values()
        )

    def count_changed(self) -> int:
        """Returns how many topics have changed since their copies, as of the last inspection."""
        return sum(len(self._changed(group)) for group in self._groups.values())

    def _changed(self, group: _Group) -> set[int]:
        changed = {number for changes in group.changes for number in self._only_small(changes)}
        if group.has_unknown_changes:
            changed.update(number for copy in group.copies for number in copy.numbers)
        return changed

    def _only_small(self, numbers: Iterable[int]) -> list[int]:
        """Filters out listed topics, and those that were deleted before the backup."""
        return [n for n in numbers if self._was_found(n) and n not in self._listed]

    def _was_found(self, number: int) -> bool:
        at = bisect_left(self._found, number)
        return at < len(self._found) and self._found[at] == number

    async def copy_changed(self, stage: str, hold: SettlementHold | None = None) -> int:
        """Copies the topics that are new or have changed, and returns their number. `hold` checks
        each copy."""
        await self.inspect()
        wanted = []
        for group in self._groups.values():
            changed = self._changed(group)
            if group.has_unknown_changes:  # Start over with all topics of the group.
                group.copies = []
                group.recopied = set()
                group.has_unknown_changes = False
            elif group.copies:
                group.recopied |= changed
            wanted.append((group, _numbers(sorted(changed.union(group.uncopied)))))
        return await self._copy(stage, wanted, hold)

    async def copy_new(self) -> bool:
        """Copies the topics that have no copy. Returns False if any proved large and is listed."""
        listed_before = len(self._listed)
        wanted = [(group, group.uncopied) for group in self._groups.values()]
        await self._copy("copying new topics", wanted)
        return len(self._listed) == listed_before

    async def _copy(
        self,
        stage: str,
        wanted: list[tuple[_Group, array[int]]],
        hold: SettlementHold | None = None,
    ) -> int:
        """Copies the given topics of each group, and returns their count."""

        async def copy(item: tuple[_Group, array[int]]) -> None:
            group, numbers = item
            group.uncopied = _numbers()
            for chunk in _chunks(numbers):
                while chunk:
                    copied_count = await self._copy_some(group, chunk, hold)
                    del chunk[:copied_count]

        if count := sum(len(numbers) for _, numbers in wanted):
            self._progress.begin(stage, count)
            await for_each(wanted, copy, _GROUPS_AT_ONCE)
        return count

    async def _copy_some(
        self, group: _Group, numbers: list[int], hold: SettlementHold | None
    ) -> int:
        """Copies as many leading topics as one response holds, and returns their count."""
        request = pb.ExportInstancesRequest(place=group.place.message(), numbers=numbers)
        response = await self._calls.call(methods.EXPORT_INSTANCES, request)
        if hold is not None:
            hold.check(response.settlement_holds)
        self._listed.update(response.large)
        self.has_transactions |= response.has_transactions
        data = response.instances
        if instances := pb.BackupInstances.FromString(data).instances:
            name = await self._destination.put_blob(data)
            copied = (instance.number for instance in instances)
            records = (instance.records for instance in instances)
            group.copies.append(CopiedInstances(name, _numbers(copied), _numbers(records)))
        await self._inspect(group)
        group.forget_changes(numbers[: response.count], response.index)
        self._progress.partitions_done += response.count
        await self._pace.spend(len(data))
        return response.count

    def latest_copies(self, listed: Iterable[int]) -> Iterator[LatestCopy]:
        """Yields each file with the topics whose latest copy it holds, except for listed ones."""
        for _, group in sorted(self._groups.items()):
            yield from group.latest_copies(skipped=self._listed.union(listed))


def _chunks(numbers: Iterable[int]) -> Iterator[list[int]]:
    """Divides topic numbers into chunks, each of which is meant to become one file.

    As in content-defined chunking, a number's hash decides whether it ends a chunk. A new or
    deleted topic therefore changes only one chunk, and the next backup reuses the files of the
    others.
    """
    chunk: list[int] = []
    for number in numbers:
        chunk.append(number)
        digest = hashlib.sha256(number.to_bytes(8)).digest()
        is_boundary = int.from_bytes(digest[:4]) % PACK_TOPICS == 0
        if is_boundary or len(chunk) == _PACK_TOPICS_MAX:
            yield chunk
            chunk = []
    if chunk:
        yield chunk
