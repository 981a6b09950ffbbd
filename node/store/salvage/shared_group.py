"""Makes the replica of a shared group usable, so that damage costs only the instances that it hit.

An instance's *head* is the page with its saved state. replica/shared_store.py describes the other
parts of a group. An instance is *awake*, *parked* until its due time, or *sealed* against writes
because its topic moves to a group of its own.

A replica that is whole is left as it is. In any other, each instance is replayed by itself from its
head, and a checkpoint at the end of the log replaces the log. Only one instance is in memory at a
time, except while atomic_entries.py decides the latest transactions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from heapq import merge
from itertools import groupby

from cluster.interfaces import Engine, Entry, EntryKind
from node.store.metadata.topics.model import Subscription
from node.store.replica import codec
from node.store.replica.atomic_entries import is_held
from node.store.replica.due_index import due_name
from node.store.replica.instance import head_name, unswept_name
from node.store.replica.instance_cache import STATE
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.instance_sizes import Figure
from node.store.replica.retained_entries import RETAINED
from node.store.replica.shared_entries import decode_entry
from node.store.replica.store import is_recovery
from node.store.salvage.atomic_entries import note_aborted_entries
from node.store.salvage.instance import FIRST_VERSION, GroupLog, Logged, StoredInstance
from node.store.salvage.pages import StoredPages
from node.store.salvage.partition import PartitionLoss, salvage_partition
from node.store.salvage.partition_remains import restored
from node.store.salvage.references import mend_references, references_of
from node.store.salvage.replica import StoredReplica, discard_staged_entries
from node.store.storage import keys
from node.store.storage.record_index import RecordRow
from node.v1.shared_pb2 import InstanceChanges, InstanceCommands, InstanceHead, SharedGroupState

# The first byte of the name of each kind of page that is repaired here. Numbers and times are u64.
_DUE_BY_NUMBER = b"w"  # topic number -> due time
_DUE_BY_TIME = b"d"  # due time, topic number -> nothing
_INSTANCE_BYTES = b"b"  # topic number -> size, namespace
_NAMESPACE_BYTES = b"u"  # namespace -> the sum of its instances' sizes
_INSTANCES_END = b"j"  # The pages of an instance begin with `i` and its topic's number.


def is_shared_group(engine: Engine, group_id: int) -> bool:
    """Recognizes a shared group that the catalog does not list."""
    pages = keys.group_key(group_id, keys.CHECKPOINT_PAGE)
    rows = engine.scan(pages, keys.prefix_end(pages))
    name_at = len(keys.page_prefix(0, 0))
    if any(not key.startswith(keys.DESCRIPTOR_PAGE, name_at) for key, _ in rows):
        return True
    return any(
        decode_entry(entry) is not None for entry in StoredReplica(engine, group_id).entries()
    )


class StoredSharedGroup:
    """What is left of a shared group's replica.

    `lacks_heads` means that an instance may have lost its state without leaving a trace.
    `lost_entries` counts the missing log entries after the checkpoint.
    """

    def __init__(self, engine: Engine, group_id: int, machine_version: int) -> None:
        pages = StoredPages(engine, group_id)
        discard_staged_entries(engine, group_id)
        stored = StoredReplica(engine, group_id)
        self._pages = pages
        self.stored = stored
        mend_references(pages, stored, self._stored_numbers())
        self._machine = restored(stored, machine_version)
        data = pages.page(STATE)
        self._state = SharedGroupState.FromString(data or b"")
        self._checkpoint_index = stored.checkpoint.index if stored.checkpoint else 0
        saved_bytes = 0
        for number in self._stored_numbers():
            head = InstanceHead.FromString(pages.page(head_name(number)) or b"")
            self._checkpoint_index = max(self._checkpoint_index, head.group_index)
            self._state.recoveries = max(self._state.recoveries, head.recoveries)
            saved_bytes += head.saved_bytes
        self._has_lost_state = data is None and self._checkpoint_index > 0
        # The group's state has the sum of all heads' sizes, so a difference reveals a lost head.
        self.lacks_heads = self._has_lost_state or saved_bytes != self._state.saved_bytes
        self.sealed = dict(zip(self._state.sealed, self._state.seal_terms, strict=True))
        self._awake = dict.fromkeys(self._state.awake)
        self._logged: dict[int, list[Logged]] = {}  # each instance's commands in the log
        self._deleted = set[int]()
        self.lost_entries = 0
        self._aborted = set(self._state.aborted_entries)
        self._undecided: list[int] = []  # the atomic entries whose instances decide the outcome
        self._log = self._read_log()
        note_aborted_entries(self._log, self._undecided, self.instance)

    def _read_log(self) -> GroupLog:
        """Assigns the surviving commands to their instances, and finds the gaps.

        Each command is tagged with the number of forced recoveries before it. The log may not reach
        back to the first of these, so its count is aligned with that of the checkpoint.
        """
        stored = self.stored
        checkpoint_index = self._checkpoint_index
        gaps = list[int]()  # the last index of each range of missing entries
        last_index = 0
        term = 0
        recoveries = 0
        saved_recoveries = 0
        first_index = stored.recorded_first_index or 1  # Earlier entries only hold batches.
        for entry in stored.entries(first_index):
            if entry.index > last_index + 1:
                gaps.append(entry.index - 1)
                self.lost_entries += max(0, entry.index - 1 - max(last_index, checkpoint_index))
                term = self._term_before(entry)
            if is_recovery(entry, term):
                recoveries += 1
            if entry.index <= checkpoint_index:
                saved_recoveries = recoveries
            last_index = entry.index
            term = entry.term
            command = decode_entry(entry)
            if isinstance(command, InstanceCommands):
                for command_index, addressed in enumerate(command.commands):
                    located = Logged(last_index, recoveries, command_index)
                    self._logged.setdefault(addressed.number, []).append(located)
                if command.HasField("atomic") and last_index > checkpoint_index:
                    self._note_atomic(last_index, command)
            elif command is not None:
                self._note_changes(command, term, is_saved=last_index <= checkpoint_index)
            elif entry.kind is EntryKind.COMMAND and last_index > self._machine.applied_index:
                self._machine.apply(last_index, term, codec.decode(entry.data))
        self.lost_entries += max(0, stored.recorded_last_index - max(last_index, checkpoint_index))
        unlogged_recoveries = self._state.recoveries - saved_recoveries
        self._state.recoveries = unlogged_recoveries + recoveries
        self._shift_recoveries(unlogged_recoveries)
        return GroupLog(
            stored,
            checkpoint_index,
            max(1, last_index, checkpoint_index, first_index - 1),
            gaps,
            self.lacks_heads,
            self._aborted,
        )

    def _note_atomic(self, index: int, message: InstanceCommands) -> None:
        numbers = (addressed.number for addressed in message.commands)
        if is_held(self._machine, numbers, message.atomic.log_time_ms):
            self._aborted.add(index)
        else:
            self._undecided.append(index)

    def _term_before(self, entry: Entry) -> int:
        """Returns the term of the missing entry before `entry`, if the checkpoint has it. Otherwise
        it assumes that the term is the same."""
        checkpoint = self.stored.checkpoint
        if checkpoint and checkpoint.index == entry.index - 1:
            return checkpoint.term
        return entry.term

    def _shift_recoveries(self, count: int) -> None:
        for logged in self._logged.values():
            logged[:] = [
                location._replace(recoveries=max(0, location.recoveries + count))
                for location in logged
            ]

    def _note_changes(self, changes: InstanceChanges, term: int, *, is_saved: bool) -> None:
        """Notes the deleted and sealed instances. One that was parked or woken since the checkpoint
        counts as awake, so that the leader parks it again."""
        self._deleted.update(changes.deleted)
        for number in changes.sealed:
            self.sealed.setdefault(number, term)
        if not is_saved:
            self._awake.update(dict.fromkeys((*changes.parked, *changes.woken)))

    def _stored_numbers(self) -> Iterator[int]:
        """Yields the number of each instance that has any page."""
        number = 0
        while (name := self._pages.first_name(head_name(number), _INSTANCES_END)) is not None:
            number = int.from_bytes(name[1:9])
            yield number
            number += 1

    def numbers(self) -> Iterator[int]:
        """Yields the numbers of the instances in ascending order."""
        known = merge(self._stored_numbers(), sorted({*self._logged, *self.sealed}))
        return (number for number, _ in groupby(known) if number not in self._deleted)

    def has(self, number: int) -> bool:
        stored = self._pages.first_name(head_name(number), head_name(number + 1))
        return stored is not None or number in self._logged

    def instance(self, number: int) -> StoredInstance:
        return StoredInstance(number, self._pages, self._log, self._logged.get(number, ()))

    def last_row(self, number: int) -> RecordRow | None:
        prefix = self._pages.prefix + head_name(number)
        return InstanceIndex(self.stored.engine, prefix, self._log.read_entry).last()

    def referenced_terms(self) -> dict[int, int]:
        """Returns the term of each entry to which an instance refers, by its index."""
        references = references_of(self._pages, self._stored_numbers())
        return {reference.entry_index: reference.term for _, reference in references}

    def is_whole(self) -> bool:
        """Returns whether nothing is damaged. It repairs the index pages in order to find out."""
        self._mend_indexes()
        checkpoint = self.stored.checkpoint
        log = self.stored.log
        if self._pages.changes or self.lacks_heads:
            return False
        if not (log and log.last_index):
            return False
        if self._checkpoint_index != (checkpoint.index if checkpoint else 0):
            return False
        return all(self.instance(number).is_whole() for number in self.numbers())

    def rebuild(
        self,
        replica_id: int,
        *,
        deleted: Callable[[int], bool],
        queues: Callable[[int], Collection[Subscription]],
    ) -> Iterator[tuple[StoredInstance, PartitionLoss, bool]]:
        """Yields each damaged instance, its loss, and whether it has lost its whole state.

        For a topic's number, `deleted` says whether the catalog has deleted it, and `queues`
        returns its queue subscriptions.
        """
        state = SharedGroupState(recoveries=self._state.recoveries)
        for number in self._deleted:
            self._delete(number)
        for number in self.numbers():
            if deleted(number):
                self._delete(number)
                continue
            instance = self.instance(number)
            is_damaged = not instance.is_whole()
            if is_damaged:
                instance.mend()
            first_offset = next((row.base_offset for row in instance.index.rows(0)), 0)
            if is_damaged or instance.unsaved or instance.checkpoint is None:
                loss = salvage_partition(
                    instance,
                    replica_id=replica_id,
                    machine_version=FIRST_VERSION,
                    queues=queues(number) if is_damaged else (),
                )
                self._awake[number] = None
                lacks_state = instance.checkpoint is None and instance.first_index != 1
                if lacks_state:
                    # The records before the first surviving batch were probably trimmed.
                    loss.lost_offsets = [
                        (first, end) for first, end in loss.lost_offsets if end > first_offset
                    ]
                if is_damaged:
                    yield instance, loss, lacks_state
            if self._has_lost_state:
                self._set_due(number, 1)  # It may have been awake, so it is due at once.
            state.saved_bytes += instance.head.saved_bytes
        self._mend_indexes()
        self._write_checkpoint(state, replica_id)

    def _write_checkpoint(self, state: SharedGroupState, replica_id: int) -> None:
        state.awake.extend(number for number in self._awake if number not in self.sealed)
        state.sealed.extend(self.sealed)
        state.seal_terms.extend(self.sealed.values())
        self._pages.put(STATE, state.SerializeToString())
        machine = self._machine
        machine.applied_index = self._log.last_index
        machine.mark_all_changed()
        retained = self._pages.first_name(RETAINED, keys.prefix_end(RETAINED))
        live_index = int.from_bytes(retained[1:]) if retained else machine.applied_index + 1
        self.stored.rewrite(machine.freeze(), live_index, replica_id)

    def _delete(self, number: int) -> None:
        self._pages.delete_starting_with(head_name(number))
        self._set_due(number, 0)
        for figure in Figure:
            self._pages.ensure(figure.value + number.to_bytes(8), None)
        self._pages.ensure(unswept_name(number), None)
        self._awake.pop(number, None)
        self.sealed.pop(number, None)

    def _set_due(self, number: int, due_at_ms: int) -> None:
        """Replaces an instance's due time in both indexes. 0 removes it."""
        name = _DUE_BY_NUMBER + number.to_bytes(8)
        if (old := self._pages.page(name)) is not None:
            self._pages.put(due_name(int.from_bytes(old), number), None)
        self._pages.ensure(name, due_at_ms.to_bytes(8) if due_at_ms else None)
        if due_at_ms:
            self._pages.put(due_name(due_at_ms, number), b"")

    def _mend_indexes(self) -> None:
        self._mend_due_times()
        self._mend_namespace_sums()

    def _mend_due_times(self) -> None:
        """Makes the two indexes of due times agree. In a conflict, _DUE_BY_NUMBER wins."""
        pages = self._pages
        for number, time_ms in pages.starting_with(_DUE_BY_NUMBER):
            pages.ensure(_DUE_BY_TIME + time_ms + number, b"")
        for name, _ in pages.starting_with(_DUE_BY_TIME):
            time_ms = name[:8]
            number = name[8:]
            if (stored_ms := pages.page(_DUE_BY_NUMBER + number)) is None:
                pages.put(_DUE_BY_NUMBER + number, time_ms)
            elif stored_ms != time_ms:
                pages.put(_DUE_BY_TIME + name, None)

    def _mend_namespace_sums(self) -> None:
        """Recomputes the size of each namespace from those of the instances."""
        pages = self._pages
        sums = Counter[bytes]()
        for _, page in pages.starting_with(_INSTANCE_BYTES):
            namespace = page[8:]
            sums[namespace] += int.from_bytes(page[:8])
        for namespace in {*sums, *dict(pages.starting_with(_NAMESPACE_BYTES))}:
            size = sums[namespace]
            pages.ensure(_NAMESPACE_BYTES + namespace, size.to_bytes(8) if size else None)
