"""Copies small shared topics hundreds at a time, and finds those that have to be copied again.

A shared topic is an *instance* inside a Raft group that hosts many of them. Each group reports the
instances that dead letters or transactions have changed; cut.py explains why their copies are then
outdated.

The first LISTED_MAX shared topics and the large ones are *listed*: they join each reading of the
catalog, and are copied like any other topic. Of the others, the command keeps only the numbers.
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
from node.cli.backup.transfer import CALLS_AT_ONCE, Pace, TransferProgress
from node.store.metadata.shared.model import slot_of_instance
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic

LISTED_MAX = 64
PACK_TOPICS = 512  # on average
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
    """The progress of copying one shared group.

    `letters` and `transactions` have the topics that a dead letter or a transaction has changed
    since their copy, with the log index of the change. They cover the log up to `known_index`.
    """

    place: PartitionId
    waiting: array[int] = field(default_factory=_numbers)  # Topics that have no copy yet.
    copies: list[CopiedInstances] = field(default_factory=list)  # oldest first
    repeated: set[int] = field(default_factory=set)  # Topics that may be in several copies.
    letters: dict[int, int] = field(default_factory=dict)
    transactions: dict[int, int] = field(default_factory=dict)
    known_index: int = 0
    is_lost: bool = False  # Any instance may have changed.
    inspecting: asyncio.Lock = field(default_factory=asyncio.Lock)


class SmallTopics:
    """Copies the small topics of one backup. `hidden_count` counts those still being restored."""

    def __init__(
        self, calls: BackupCalls, destination: Destination, pace: Pace, progress: TransferProgress
    ) -> None:
        self.has_transactions = False
        self.hidden_count = 0
        self._calls = calls
        self._destination = destination
        self._pace = pace
        self._progress = progress
        self._listed: set[int] = set()
        self._found = _numbers()  # ascending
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
        """Finds the new shared topics, and returns the rows of all listed ones."""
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
                    self._groups[slot].waiting.append(topic.number)
        return await self._calls.topic_rows(numbers=sorted(self._listed))

    async def inspect(self) -> None:
        """Learns of the dead letters and the transactions up to now."""
        await for_each(list(self._groups.values()), self._inspect, CALLS_AT_ONCE)

    async def _inspect(self, group: _Group) -> None:
        async with group.inspecting:
            request = pb.ListTransfersRequest(place=group.place.message(), after=group.known_index)
            found = await self._calls.call(methods.LIST_TRANSFERS, request)
            group.known_index = found.index
            group.is_lost |= not found.is_complete
            group.letters.update(found.letters)
            group.transactions.update(found.transactions)
            self.has_transactions |= bool(found.transactions)

    def outdate_all(self) -> None:
        for group in self._groups.values():
            group.is_lost = True

    @property
    def misses_letters(self) -> bool:
        return any(one.is_lost or self._small(one.letters) for one in self._groups.values())

    @property
    def misses_transactions(self) -> bool:
        return any(self._small(group.transactions) for group in self._groups.values())

    def _small(self, numbers: Iterable[int]) -> list[int]:
        """Filters out listed topics, and those that were deleted before the backup."""
        return [n for n in numbers if self._was_found(n) and n not in self._listed]

    def _was_found(self, number: int) -> bool:
        at = bisect_left(self._found, number)
        return at < len(self._found) and self._found[at] == number

    async def copy_changed(self, stage: str) -> int:
        """Copies the topics that are new or have changed, and returns their number."""
        await self.inspect()
        wanted = []
        for group in self._groups.values():
            changed = {*self._small(group.letters), *self._small(group.transactions)}
            if group.is_lost:
                changed.update(number for copy in group.copies for number in copy.numbers)
                group.copies = []
                group.repeated = set()
                group.is_lost = False
            elif group.copies:
                group.repeated |= changed
            wanted.append((group, _numbers(sorted(changed.union(group.waiting)))))
        return await self._copy(stage, wanted)

    async def copy_new(self) -> bool:
        """Copies the topics that have no copy. Returns False if one has become listed instead."""
        count = len(self._listed)
        await self._copy("copying new topics", [(g, g.waiting) for g in self._groups.values()])
        return len(self._listed) == count

    async def _copy(self, stage: str, wanted: list[tuple[_Group, array[int]]]) -> int:
        async def copy(item: tuple[_Group, array[int]]) -> None:
            group, numbers = item
            group.waiting = _numbers()
            for run in _runs(numbers):
                while run:
                    done = await self._copy_some(group, run)
                    del run[:done]

        if count := sum(len(numbers) for _, numbers in wanted):
            self._progress.begin(stage, count)
            await for_each(wanted, copy, _GROUPS_AT_ONCE)
        return count

    async def _copy_some(self, group: _Group, numbers: list[int]) -> int:
        """Copies as many leading topics as one response holds, and returns their count."""
        request = pb.ExportInstancesRequest(place=group.place.message(), numbers=numbers)
        response = await self._calls.call(methods.EXPORT_INSTANCES, request)
        self._listed.update(response.large)
        self.has_transactions |= response.has_transactions
        data = response.instances
        if instances := pb.BackupInstances.FromString(data).instances:
            name = await self._destination.put_blob(data)
            copied = (one.number for one in instances)
            records = (one.records for one in instances)
            group.copies.append(CopiedInstances(name, _numbers(copied), _numbers(records)))
        await self._inspect(group)
        # Forget the changes that this copy includes.
        for changes in (group.letters, group.transactions):
            if not changes:
                continue
            for number in numbers[: response.count]:
                if changes.get(number, 0) <= response.index:
                    changes.pop(number, None)
        self._progress.partitions_done += response.count
        await self._pace.spend(len(data))
        return response.count

    def latest_copies(self, listed: Iterable[int]) -> Iterator[LatestCopy]:
        """Yields each file with the topics whose latest copy it holds, except for listed ones."""
        for _, group in sorted(self._groups.items()):
            later_copies = Counter(
                n for copy in group.copies for n in copy.numbers if n in group.repeated
            )
            skipped = self._listed.union(listed)
            for copy in group.copies:
                later_copies.subtract(number for number in copy.numbers if number in later_copies)
                pairs = zip(copy.numbers, copy.records, strict=True)
                latest = {
                    n: count for n, count in pairs if not later_copies[n] and n not in skipped
                }
                if latest:
                    yield copy.name, latest


def _runs(numbers: Iterable[int]) -> Iterator[list[int]]:
    """Ends each run at a number that its hash selects. A new or deleted topic therefore changes
    only one run, and the next backup finds the files of the others in the store."""
    run: list[int] = []
    for number in numbers:
        run.append(number)
        digest = hashlib.sha256(number.to_bytes(8)).digest()
        if int.from_bytes(digest[:4]) % PACK_TOPICS == 0 or len(run) == _PACK_TOPICS_MAX:
            yield run
            run = []
    if run:
        yield run
