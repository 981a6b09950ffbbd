"""Repeats the log of a source's shared group in the shared group that this node leads.

follower.py explains pulls and lineages. An entry without `data` cannot be repeated, so its instance
is copied instead.

Each instance counts its own commands, so a repeated entry is skipped and a missing one is noticed.
The group itself stores only a *cursor*, its position in the source's log.

A topic may have entries from before the cursor. Each new topic is therefore *checked* once, in the
order of their numbers: if the source has counted more commands, the instance is copied. After a gap
in the log, the cursor has `checks_all`, and all topics are checked again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from cluster.api import NotLeader
from cluster.controller.model import number_of
from node.base.rpc.backup_methods import EXPORT_INSTANCES
from node.base.rpc.fan_out import for_each
from node.base.work.pace import paced
from node.log.copying.bulk import BulkWriter
from node.messaging.mirrors.context import MirrorWriter
from node.messaging.mirrors.feed.logs import PROBED_MAX
from node.messaging.mirrors.standby.copier import Diverged, PartitionCopier, first_copy
from node.messaging.mirrors.standby.follower import Follower, Following, NotYet, missed_notice
from node.partition.commands import UNSTAMPED, MoveCursor
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.v1 import backup_pb2
from node.v1 import mirror_feed_pb2 as pb

_INSTANCES_AT_ONCE = 32
_CURSOR_ENTRIES = 200  # The stored cursor may be so far behind.
_OUTDATED_MS = 1_000  # After so long, a result no longer shows where the source's log ends.


class SharedFollower(Follower):
    """Follows one shared group. `_cursor` is stored only from time to time."""

    def __init__(self, following: Following, host: LocalReplica) -> None:
        assert isinstance(host.store, SharedStore)
        self._store = host.store
        self._mirror = following.run.row.number
        self._cursor = cursor = self._stored_cursor()
        # The mirror's step and the cursor's last checked topic, when `_unchecked` last found none.
        self._checked_at = 0, 0
        subject = f"shared group {host.partition}"
        super().__init__(following, host, subject, cursor.complete_until_ms)

    def _stored_cursor(self) -> MoveCursor:
        stored = self._store.machine.mirror.cursors.get(self._mirror)
        return stored or MoveCursor(UNSTAMPED, self._mirror)

    def _position(self) -> pb.Pull:
        request = pb.Pull(partition=self._host.partition, lineage=self._cursor.lineage)
        if self._cursor.lineage:
            request.after = self._cursor.index
        return request

    def _unchecked(self, count_max: int) -> list[int]:
        """Returns the numbers of the next topics to check. An empty result is cached."""
        slot = self._host.partition
        after = self._cursor.checked_topic
        state = self._run.current.step, after
        if self._checked_at == state:
            return []
        numbers = self._context.catalog.shared_copies(self._mirror, slot, count_max, after)
        if not numbers:
            self._checked_at = state
        return numbers

    def _unchecked_since_ms(self) -> int | None:
        for topic in filter(None, map(self._context.catalog.topic, self._unchecked(1))):
            return max(topic.created_at_ms, self._run.row.created_at_ms)
        return None

    def _show_stored(self) -> None:
        cursor = self._cursor
        since_ms = self._unchecked_since_ms()
        is_first_copy = since_ms == self._run.row.created_at_ms
        self._progress.is_copying = cursor.checks_all or is_first_copy or not cursor.lineage
        if since_ms is not None:
            self._show_complete(self._progress.complete_until_ms(self._context.now_ms()))
        self._progress.copied_at_ms = cursor.copied_at_ms
        self._progress.notice = missed_notice(cursor.missed_records)

    def _lag_records(self, result: pb.Pulled) -> int:
        """The source does not count the records of a shared group, so an entry stands for one."""
        return max(0, result.end_index - self._cursor.index) if self._cursor.lineage else 0

    async def _first_missing(self) -> pb.Pulled:
        """Also skips the entries that were applied after the cursor was last stored."""
        end = self._stored_cursor().index + _CURSOR_ENTRIES
        while True:
            result = await super()._first_missing()
            is_near = self._cursor.lineage and self._cursor.index < result.index <= end
            if not is_near or result.lacks_entries or not self._has_applied(result):
                return result
            self._cursor = replace(self._cursor, index=result.index)

    def _has_applied(self, result: pb.Pulled) -> bool:
        """Returns whether every entry of the result is applied here, or needs no applying."""
        for entry in result.entries:
            if (topic := self._context.catalog.copied_topic(self._mirror, entry.topic_id)) is None:
                if entry.data and not self._has_changes(result.changes):
                    return False
            elif topic.is_shared and entry.index > self._source_index(topic):
                return False
        return True

    async def _follow(self, writer: MirrorWriter) -> None:
        at_once = True
        while True:
            # Listed before the pull, which will probably bring the first entries of these topics.
            unchecked = self._unchecked(PROBED_MAX)
            request = self._request(at_once=at_once or self._cursor.checks_all or bool(unchecked))
            if (result := await self._pull_unless_added(request)) is None:
                self._show_stored()
                continue
            self._note_pulled(result)
            received_ms = self._context.now_ms()
            if result.lacks_entries or not request.HasField("after"):
                # After a gap, or at the first pull, it continues where the source says.
                cursor = replace(self._cursor, index=result.index, lineage=result.lineage)
                await self._move_cursor(writer, replace(cursor, checked_topic=0, checks_all=True))
                continue
            try:
                await self._apply(writer, result)
            except NotYet:
                await self._check(writer, result, unchecked)  # It may wait for one of them.
                raise
            await self._move_cursor(writer, replace(self._cursor, index=result.index))
            if self._cursor.checks_all or result.index == result.end_index:
                await self._check(writer, result, unchecked)
            is_outdated = self._context.now_ms() - received_ms > _OUTDATED_MS
            await self._note_applied(result, received_ms if is_outdated else None)
            at_once = self._progress.behind_since_ms is not None

    async def _pull_unless_added(self, request: pb.Pull) -> pb.Pulled | None:
        """Pulls, but gives up and returns None if a topic is added, which must be checked."""
        pulled = self._link.pull(request)
        listeners = self._context.catalog_listeners
        changed = asyncio.Event()
        step = self._run.current.step
        pulled.add_done_callback(lambda _: changed.set())
        listeners.append(changed.set)
        try:
            while not request.at_once and not pulled.done():
                await changed.wait()
                changed.clear()
                if step != self._run.current.step and self._unchecked(1):
                    break
                step = self._run.current.step
            if not request.at_once and not pulled.done():
                return None
            return self._checked(await pulled, request.lineage)
        finally:
            listeners.remove(changed.set)
            pulled.cancel()

    async def _move_cursor(self, writer: MirrorWriter, cursor: MoveCursor) -> None:
        """Sets the cursor, and stores it unless only its index has advanced a little."""
        stored = self._stored_cursor()
        self._cursor = cursor
        self._show_stored()
        is_near = cursor.index - stored.index < _CURSOR_ENTRIES
        has_other_changes = replace(cursor, index=stored.index) != stored
        if not is_near or has_other_changes:
            until_ms = self._progress.complete_until_ms(self._context.now_ms())
            self._cursor = cursor = replace(cursor, complete_until_ms=until_ms)
            await writer.command(self._host, replace(cursor, stamp=self._store.stamp()))
            await writer.flush()

    def _local(self, topic: Topic, *, is_brief: bool = False) -> LocalReplica:
        local = self._context.router.instances.get(topic.group_ids[0], is_brief=is_brief)
        if local is None:
            raise NotLeader(f"{topic.name} cannot be loaded yet")
        return local

    def _source_index(self, topic: Topic) -> int:
        """Returns how many of the source's commands an instance has, or -1 during a copy."""
        if not self._store.cache.command_count(topic.number):
            return 0
        table = self._store.cache.load(topic.number).machine.mirror
        if table.lineage:  # Only a salvage gives an instance one.
            raise Diverged
        return -1 if table.copy_index else table.source_index

    async def _apply(self, writer: MirrorWriter, result: pb.Pulled) -> None:
        """Repeats the entries, after copying the instances that they cannot bring up to date."""
        if not result.entries:
            return
        writer.check_room(self._host)
        await self._run.spend(result.ByteSize())
        first_indexes = {entry.topic_id: entry.index for entry in reversed(result.entries)}
        topics: dict[str, Topic] = {}
        repeatable = {entry.topic_id for entry in result.entries if entry.data}
        for source_id in first_indexes:  # A topic that is not copied yet is checked when it is.
            changes = result.changes if source_id in repeatable else 0
            topic = await self._copy_of(source_id, changes)
            if topic and topic.is_shared:
                topics[source_id] = topic
        indexes = await self._source_indexes(list(topics.values()))
        # An instance needs what precedes its first entry here, and all that cannot be repeated.
        needed = {source_id: index - 1 for source_id, index in first_indexes.items()}
        needed |= {entry.topic_id: entry.index for entry in result.entries if not entry.data}
        behind = [copy for id_, copy in topics.items() if needed[id_] > indexes[id_]]
        if behind:
            await self._copy(result, behind)
            indexes |= await self._source_indexes(behind)
        await self._repeat_entries(writer, result, topics, indexes)

    async def _repeat_entries(
        self,
        writer: MirrorWriter,
        result: pb.Pulled,
        topics: Mapping[str, Topic],
        indexes: Mapping[str, int],
    ) -> None:
        """Proposes the entries that the instances lack, in bulk where possible. `topics` has the
        copies and `indexes` their `_source_index`, both by the source's topic id."""
        bulk = BulkWriter(self._context.router, writer, self._host)
        batches = result.batches[:]
        async for entry in paced(result.entries):
            topic = topics.get(entry.topic_id)
            if not (topic and entry.index > indexes[entry.topic_id] and entry.data):
                continue
            batch = batches[entry.batch_place] if entry.HasField("batch_place") else b""
            if entry.awaited or not await bulk.add_repeated(topic, entry.data, entry.index, batch):
                await bulk.send()
                local_of = partial(self._local, topic)
                await self._repeat(writer, local_of, entry, result.changes, batch)
        await bulk.send()
        await writer.flush()

    async def _source_indexes(self, topics: Sequence[Topic]) -> dict[str, int]:
        return {topic.source_id: self._source_index(topic) async for topic in paced(topics)}

    async def _check(self, writer: MirrorWriter, result: pb.Pulled, numbers: list[int]) -> None:
        """Copies those of the instances that differ from the source's, and moves the cursor."""
        cursor = self._cursor
        if not numbers and not cursor.checks_all:
            return
        topics = [one for one in map(self._context.catalog.topic, numbers) if one and one.is_shared]
        indexes = await self._source_indexes(topics)
        probed = [topic for topic in topics if cursor.checks_all or indexes[topic.source_id] <= 0]
        if probed:
            request = pb.Pull(partition=self._host.partition, lineage=cursor.lineage, at_once=True)
            request.probed.extend(number_of(topic.source_id) for topic in probed)
            answer = await self._ask(request)
            pairs = zip(probed, answer.probed_indexes, strict=True)
            behind = [topic for topic, index in pairs if index > indexes[topic.source_id]]
            await self._copy(result, behind)
        checks_all = cursor.checks_all and len(numbers) == PROBED_MAX
        checked = max(numbers, default=cursor.checked_topic)
        await self._move_cursor(
            writer, replace(self._cursor, checked_topic=checked, checks_all=checks_all)
        )

    async def _copy(self, result: pb.Pulled, topics: list[Topic]) -> None:
        """Copies these instances from exports of the source, instead of from its log."""
        place = backup_pb2.BackupPlace(topic_id=result.topic_id, partition=self._host.partition)
        self._progress.is_copying |= bool(topics)
        while topics:
            by_number = {number_of(topic.source_id): topic for topic in topics[:PROBED_MAX]}
            request = backup_pb2.ExportInstancesRequest(place=place, numbers=by_number)
            async with self._following.copies:
                response = await self._link.call(EXPORT_INSTANCES, request)
                await self._confirm(result.lineage)
                await self._run.spend(len(response.instances))
                await self._copy_exported(result, by_number, response)
            self._cursor = replace(self._cursor, copied_at_ms=self._context.now_ms())
            topics = topics[response.count :]

    async def _copy_exported(
        self,
        result: pb.Pulled,
        topics: dict[int, Topic],
        response: backup_pb2.ExportInstancesResponse,
    ) -> None:
        """Copies the small instances from the response, and each large one from a capture."""

        async def copy(number: int, instance: backup_pb2.BackupInstance | None = None) -> None:
            topic = topics[number]
            local = self._local(topic, is_brief=True)
            writer = MirrorWriter(self._context, self._run.row, self._host)
            confirm = partial(self._confirm, result.lineage)
            # The cursor has the lineage. The instance gets its own if it moves.
            note_gap = partial(self._note_gap, writer)
            copier = PartitionCopier(self._run, self._link, writer, local, "", confirm, note_gap)
            if instance is None:
                await copier.copy_capture(topic.source_id)
            elif index := response.instance_indexes[number]:  # Otherwise it is deleted.
                await copier.copy_instance(instance, index)

        small = backup_pb2.BackupInstances.FromString(response.instances).instances
        others = await self._copy_new(topics, small, response.instance_indexes)
        await for_each(others, lambda one: copy(one.number, one), _INSTANCES_AT_ONCE)
        for number in response.large:
            await copy(number)

    async def _copy_new(
        self,
        topics: Mapping[int, Topic],
        instances: Sequence[backup_pb2.BackupInstance],
        indexes: Mapping[int, int],
    ) -> list[backup_pb2.BackupInstance]:
        """Fills empty instances in bulk, and returns those that have to be loaded instead."""
        writer = MirrorWriter(self._context, self._run.row, self._host)
        bulk = BulkWriter(self._context.router, writer, self._host)
        others = []
        async for instance in paced(instances):
            topic = topics[instance.number]
            index = indexes[instance.number]
            if index and bulk.may_import(topic.number, instance):
                writer.check_room(self._host)
                if await bulk.add_import(topic, first_copy(self._run, topic, instance, index)):
                    continue
            others.append(instance)
        await bulk.send()
        await writer.flush()
        return others

    async def _note_gap(self, writer: MirrorWriter, records: int) -> None:
        """Counts records that the source deleted before they were copied. The count is stored
        before they are skipped, so that no failure can hide the loss."""
        missed = self._cursor.missed_records + records
        await self._move_cursor(writer, replace(self._cursor, missed_records=missed))
