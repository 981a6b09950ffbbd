"""Reads the committed commands of a Raft group that is led here, for a standby.

The standby sends a *pull* with the last index that it has, and gets the following entries. If they
cannot be repeated there, it copies a capture of the partition instead. For a shared group, a pull
can also *probe* its instances, which asks how many commands each has applied.

An entry may name a topic that this node's catalog lacks, because it is either deleted or very new.
If it may be new, `read` refreshes the catalog and builds the answer again from the entries that
preceded the refresh, up to `covered_index`. Before such a refresh, `covered_index` is 0.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cluster.api import NotLeader
from cluster.controller.model import number_of
from cluster.interfaces import CorruptEntry, Entry, EntryKind
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.steps import slices
from node.messaging.mirrors.context import MirrorContext, until
from node.messaging.mirrors.feed.catalog import attached_selection
from node.messaging.transactions.inspection import TransactionInspector
from node.partition.commands import UNSTAMPED, AwaitPlaces
from node.partition.coordinator.rows import transaction_id
from node.store.metadata.mirrors.selection import Selection
from node.store.replica import codec, retained_entries
from node.store.replica.atomic_entries import SKIPPED_DATA
from node.store.replica.erasure import may_have_erased
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import decode_entry
from node.store.replica.shared_store import SharedStore
from node.v1 import command_pb2
from node.v1 import mirror_feed_pb2 as pb
from node.v1.shared_pb2 import InstanceCommands

_WAIT_S = 300.0  # This also ends the pulls that a standby has abandoned.
_ENTRIES_MAX = 1_000
_BYTES_MAX = 4 << 20
PROBED_MAX = 256
# It stands for an entry that changes no state, so that the standby's indexes have no gaps.
_NO_CHANGE = codec.encode(AwaitPlaces(UNSTAMPED))
# These, and those of a mirror, have filled the partition from elsewhere. A standby has to copy it.
_IMPORTS = "skip_offsets", "stage_state", "finish_import"
_LOADS_PER_STEP = 16
# An older append is withheld if its records may have been erased, and the standby copies what is
# left. Doing so for the latest appends too would keep a standby of a busy stream copying for ever.
_IN_TRANSIT_MS = 10_000


class _UnknownTopic(Exception):
    """An entry names a topic or a partition that may be too new for this node's catalog."""


class LogFeed:
    """Answers pulls. It keeps no state, because every pull names the standby's position."""

    def __init__(self, context: MirrorContext, transactions: TransactionInspector) -> None:
        self._context = context
        self._catalog = context.catalog
        self._transactions = transactions

    async def read(self, local: LocalReplica, pull: pb.Pull) -> pb.Pulled:
        """Answers a pull, and waits for a new entry unless it is `at_once`. The caller converts its
        errors with `refused_of`."""
        store = local.store
        term = local.store.leader_term
        router = self._context.router
        is_instance = local.group is not local.raft
        if is_instance or len(pull.probed) > PROBED_MAX:
            raise bad_request("pull", "names an instance, or probes too many")
        selection = await attached_selection(self._context, pull.mirror)
        is_final = pull.final_version > 0 and await self._prepare_promotion(local, pull, selection)
        if pull.at_once or pull.after > store.machine.applied_index:
            await local.group.read_index()
        else:
            await until(
                store.apply_listeners,
                lambda: store.machine.applied_index != pull.after or store.leader_term != term,
                _WAIT_S,
            )
        covered_index = 0  # The catalog is known to be newer than the entries up to this one.
        while store.leader_term == term:
            result = self._describe(local, pull)
            result.is_final = is_final
            try:
                continues_this_log = pull.HasField("after") and pull.lineage in ("", result.lineage)
                if continues_this_log:
                    _Page(self._context, local, selection, result, covered_index).fill(pull)
                return result
            except _UnknownTopic:
                covered_index = result.end_index
                await self._context.access.current(Deadline(HOLD_S))
            except CorruptEntry as error:
                await router.repair(local, error)
                raise
        raise NotLeader("leadership was lost meanwhile")

    def _describe(self, local: LocalReplica, pull: pb.Pull) -> pb.Pulled:
        """Returns a result without entries. Its lineage identifies the history of the log, and ends
        with a hyphen if the standby has more entries than this log."""
        machine = local.store.machine
        topic = self._catalog.topic(local.topic)
        created_at_ms = topic.created_at_ms if topic else 0  # A recovered catalog may reuse ids.
        lineage = f"{created_at_ms}.{local.group_id}.{machine.mirror.recoveries}"
        if pull.after > machine.applied_index:
            lineage += "-"
        result = pb.Pulled(
            index=machine.applied_index,
            end_index=machine.applied_index,
            next_offset=machine.next_offset,
            lineage=lineage,
            changes=self._catalog.mirror_counters.changes,
            topic_id=topic.topic_id if topic else "",
            machine_version=max(machine.machine_version, self._catalog.counters.machine_version),
        )
        if isinstance(local.store, SharedStore):
            result.probed_indexes.extend(map(local.store.cache.command_count, pull.probed))
        return result

    async def _prepare_promotion(
        self, local: LocalReplica, pull: pb.Pull, selection: Selection
    ) -> bool:
        """Prepares a planned promotion, and returns whether the selected topics are final. Open
        transactions that are not committing are aborted, since they could last for minutes."""
        await self._context.require_catalog(local, pull.final_version)
        unfinished = list(local.store.machine.transactions.open)
        store = local.store
        if isinstance(store, SharedStore):
            for numbers in slices(list(store.awake), _LOADS_PER_STEP):
                for topic in filter(None, map(self._catalog.topic, numbers)):
                    if topic.number in store.awake and selection.has_topic(topic):
                        unfinished += store.instance(topic.number).machine.transactions.open
                await asyncio.sleep(0)
        for key in dict.fromkeys(unfinished):
            with suppress(RequestRefused):
                deadline = Deadline(HOLD_S)
                found = await self._transactions.one(
                    "", transaction_id(*key), is_visible=lambda _: True, deadline=deadline
                )
                await self._transactions.abort(found, deadline)
        return not unfinished


class _Page:
    """Fills one result. It raises _UnknownTopic instead of guessing, unless the catalog is known to
    be newer than the entries up to `covered_index`."""

    def __init__(
        self,
        context: MirrorContext,
        local: LocalReplica,
        selection: Selection,
        result: pb.Pulled,
        covered_index: int,
    ) -> None:
        self._context = context
        self._local = local
        self._catalog = context.catalog
        self._selection = selection
        self._result = result
        self._covered_index = covered_index
        self._unselected: dict[int, pb.PulledEntry] = {}  # by topic

    def fill(self, pull: pb.Pull) -> None:
        """Adds the entries after `pull.after`, or sets `lacks_entries` if they are gone."""
        local = self._local
        store = local.store
        result = self._result
        first = pull.after + 1
        shared = store if isinstance(store, SharedStore) else None
        if first > result.end_index:
            return
        # A shared group remembers the instances' own indexes only for its recent entries.
        indexes = shared.recent.of_last(result.end_index - pull.after) if shared else ()
        lacks_aborts = shared is not None and not shared.knows_aborts_from(first)
        if first < local.log.first_index or indexes is None or lacks_aborts:
            result.lacks_entries = True
            return
        last = min(self._covered_index or result.end_index, pull.after + _ENTRIES_MAX)
        bytes_max = min(pull.bytes_max, _BYTES_MAX)
        entries = local.log.entries(first, last, bytes_max)
        if shared is not None:
            self._add_shared(shared, entries, iter(indexes), bytes_max)
            return
        for entry in entries:
            result.index = entry.index
            is_command = entry.kind == EntryKind.COMMAND
            self._add(entry.index, entry.data if is_command else _NO_CHANGE)

    def _add_shared(
        self, shared: SharedStore, entries: Sequence[Entry], indexes: Iterator[int], bytes_max: int
    ) -> None:
        """Adds a shared group's entries, each of which has commands for several instances. Every
        command becomes an entry of the result, with its instance's own index from `indexes`."""
        count = 0
        size = 0
        for entry in entries:
            self._result.index = entry.index
            message = decode_entry(entry)
            if isinstance(message, InstanceCommands):
                count += len(message.commands)
                if message.HasField("atomic") and entry.index in shared.aborted_entries:
                    for addressed in message.commands:
                        self._add_of_instance(next(indexes), addressed.number, SKIPPED_DATA)
                else:
                    size += self._add_commands(message, indexes)
            if count >= _ENTRIES_MAX or size > bytes_max:
                return

    def _add_commands(self, message: InstanceCommands, indexes: Iterator[int]) -> int:
        """Adds the commands and returns their size. A large batch that they share is sent once."""
        batches = message.batches[:]
        batch_uses = Counter(addressed.batch_place for addressed in message.commands)
        entries_by_batch: dict[bytes, list[pb.PulledEntry]] = {}
        size = 0
        for addressed in message.commands:
            batch = batches[addressed.batch_place]
            is_large = len(batch) >= retained_entries.REFERENCED_BYTES_MIN
            is_shared = is_large and batch_uses[addressed.batch_place] > 1
            data = addressed.header if is_shared else addressed.header + batch
            size += len(data)
            added = self._add_of_instance(next(indexes), addressed.number, data)
            if is_shared and added is not None and added.data:
                entries_by_batch.setdefault(batch, []).append(added)
        for batch, entries in entries_by_batch.items():
            for entry in entries:
                entry.batch_place = len(self._result.batches)
            self._result.batches.append(batch)
        return size + sum(map(len, entries_by_batch))

    def _add_of_instance(self, index: int, number: int, data: bytes) -> pb.PulledEntry | None:
        """Adds and returns an entry for an instance's command, if the mirror selects its topic."""
        if (topic := self._catalog.topic(number)) is None:
            self._refresh_catalog_if(number >= self._catalog.numbers.next_topic)
        elif self._selection.has_topic(topic):
            added = self._add(index, data, number)
            added.topic_id = topic.topic_id
            return added
        else:  # The standby may have it under another name, and must then notice the omission.
            if number not in self._unselected:
                self._unselected[number] = self._result.entries.add(topic_id=topic.topic_id)
            self._unselected[number].index = index
        return None

    def _add(self, index: int, data: bytes | memoryview, number: int = 0) -> pb.PulledEntry:
        """Adds an entry, in a shared group for the topic with this number. One without data makes
        the standby copy the partition instead."""
        header = codec.header_of(data)
        result = self._result
        kind = header.WhichOneof("kind")
        added = result.entries.add(index=index)
        if kind in _IMPORTS or codec.is_mirrored(data):
            return added
        if header.wall_time_ms and not result.age_ms:
            result.age_ms = max(1, self._context.now_ms() - header.wall_time_ms)
        if kind == "append" and self._may_be_erased(header.wall_time_ms, number):
            return added
        if kind == "offload":  # A standby has a boundary and objects of its own.
            data = _NO_CHANGE
        added.data = bytes(data)
        added.has_holes = kind == "trim" and len(header.trim.holes) > 0
        # With a decision, the standby's catalog must have the participants. Their indexes are 0.
        if kind in ("await_places", "note_decision"):
            added.awaited.extend(filter(self._is_awaited, getattr(header, kind).places))
        return added

    def _may_be_erased(self, appended_at_ms: int, number: int) -> bool:
        if self._context.now_ms() - appended_at_ms < _IN_TRANSIT_MS:
            return False
        store = self._local.store
        machine = (
            store.cache.load(number).machine if isinstance(store, SharedStore) else store.machine
        )
        return may_have_erased(machine, appended_at_ms)

    def _is_awaited(self, place: command_pb2.LogPlace) -> bool:
        """Returns whether the standby must wait for an entry of another partition. It does so for
        a deleted topic too, until it learns of the deletion."""
        if (topic := self._catalog.topic_by_id(place.topic_id)) is None:
            self._refresh_catalog_if(number_of(place.topic_id) >= self._catalog.numbers.next_topic)
            return True
        self._refresh_catalog_if(place.partition >= topic.partitions)
        return self._selection.has_topic(topic)

    def _refresh_catalog_if(self, may_be_new: bool) -> None:
        """Raises _UnknownTopic if a newer catalog might have the topic or the partition."""
        if may_be_new and not self._covered_index:
            raise _UnknownTopic
