"""Keeps the instances of a shared group in memory while they are in use or have unsaved changes.

A group can have far more instances than fit in memory. Each is loaded on demand, and can be
unloaded once a checkpoint has saved it. The pages of a checkpoint are built in steps, while later
commands are applied. For example:

    event                              instance 7 afterwards   can be unloaded
    A command for it is applied.       changed                 no
    A checkpoint begins.               saving                  no
    Another command is applied.        saving and changed      no
    The checkpoint builds its pages.   changed                 no
    The next checkpoint does so, too.  saved                   yes

An instance also stays loaded while it is *held*, that is, used by this node's services.

Replicas load and unload at different times, so no result may depend on what is loaded. Each query
here gives the same answer from a loaded instance as from its pages, except `is_loaded` and the
estimates of size.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import nlargest

from cluster.interfaces import (
    Clock,
)
from cluster.pages import Pages
from node.partition.machine import PartitionMachine
from node.partition.state import FrozenPartition
from node.store.replica.instance import (
    InstanceStore,
    Segment,
    head_name,
    saved_machine,
    segment_name,
)
from node.store.replica.instance_budget import InstanceBudget
from node.v1.shared_pb2 import (
    InstanceHead,
    SharedGroupState,
)

# A checkpoint is requested after this many loads, which bounds memory and the work of a replay.
LOADS_PER_CHECKPOINT = 128
# The unused instances that `unload_unused` keeps, as far as the memory budget allows:
REUSE_MS = 60_000  # those that were read from disk and were used within this time,
SPARE_INSTANCES = 64  # and this many of the most recently used.
# Up to SPARE_INSTANCES large ones stay this long even beyond the budget, as they are slow to load.
_LARGE_KEPT_MS = 60_000
STATE = b"g"  # the name of the page with the SharedGroupState

# What a deleted instance has in the checkpoint: its `saved_bytes` and its `paged_names`.
_Deleted = tuple[int, InstanceStore | InstanceHead]


class InstanceCache:
    """Loads, saves and unloads instances, by topic number. `read` builds one from its pages."""

    def __init__(
        self,
        pages: Pages,
        budget: InstanceBudget,
        clock: Clock,
        read: Callable[[int], InstanceStore],
    ) -> None:
        self._pages = pages
        self._budget = budget
        self._clock = clock
        self._read = read
        self._loaded: OrderedDict[int, InstanceStore] = OrderedDict()  # in LRU order
        # Each held instance comes with the function that ends its use.
        self.held: dict[int, tuple[InstanceStore, Callable[[], None]]] = {}
        self._saving: dict[int, InstanceStore] = {}  # by the checkpoint that is being built
        self._saved_bytes = 0  # of all instances, loaded or not

        # What has happened since the last checkpoint began.
        self._loads = 0
        self._changed: dict[int, InstanceStore] = {}
        self._deleted: list[_Deleted] = []
        self._imported_bytes = 0
        self._freed_bytes: dict[tuple[int, int], int] = {}  # by instance and first freed offset

    # --- loading and unloading -------------------------------------------------------------------

    def load(self, number: int, now_ms: int = 0, *, for_update: bool = False) -> InstanceStore:
        """Returns an instance, whose machine may be a PartialMachine. Raises CorruptRow.

        With `for_update`, the next checkpoint saves it. A caller that knows the monotonic time
        passes it.
        """
        if (store := self._loaded.get(number)) is not None:
            self._loaded.move_to_end(number)
        else:
            self._loads += 1
            if self._loads % LOADS_PER_CHECKPOINT == 0:
                if self._changed:
                    self._pages.request_checkpoint()
                else:
                    self.unload_unused()
            store = self._read(number)
            self._loaded[number] = store
        store.used_at_ms = now_ms or self._clock.monotonic_ms()
        if for_update:
            self._changed[number] = store
        return store

    def is_loaded(self, number: int) -> bool:
        return number in self._loaded

    def loaded(self) -> Iterable[InstanceStore]:
        return self._loaded.values()

    @property
    def loaded_count(self) -> int:
        return len(self._loaded)

    def memory_bytes(self) -> int:
        """Estimates the memory of the loaded instances."""
        return sum(store.memory_bytes() for store in self._loaded.values())

    def unload_unused(self) -> None:
        """Unloads the least recently used of the instances that are saved and not in use."""
        needed = {*self.held, *self._changed, *self._saving}
        now_ms = self._clock.monotonic_ms()
        unused = [
            store
            for number, store in self._loaded.items()
            if number not in needed and not _is_being_consumed(store, now_ms)
        ]
        room_bytes = self._budget.share_bytes
        evictable = []
        for recency, store in enumerate(reversed(unused)):
            is_reused = store.was_read and now_ms - store.used_at_ms < REUSE_MS
            is_wanted = is_reused or recency < SPARE_INSTANCES
            if is_wanted and (size := store.memory_bytes()) <= room_bytes:
                room_bytes -= size
            else:
                evictable.append(store)
        kept_since_ms = now_ms - _LARGE_KEPT_MS
        large = (
            candidate
            for candidate in evictable
            if candidate.used_at_ms >= kept_since_ms and candidate.paged_names
        )
        kept = set(
            nlargest(SPARE_INSTANCES, large, key=lambda candidate: len(candidate.paged_names))
        )
        for store in evictable:
            if store not in kept:
                del self._loaded[store.number]

    # --- use by services -------------------------------------------------------------------------

    def hold(self, store: InstanceStore, end_use: Callable[[], None]) -> None:
        """Keeps an instance loaded. `end_use` must stop its users and call `release`."""
        self.held[store.number] = store, end_use

    def release(self, number: int) -> None:
        """Ends the use of an instance, and unloads it if it is saved."""
        store, _ = self.held.pop(number)
        store.set_leader_term(0)
        is_saved = number not in self._changed and number not in self._saving
        if is_saved and not store.paged_names and self._loaded.get(number) is store:
            del self._loaded[number]

    def end_use(self, number: int) -> None:
        if number in self.held:
            _, end_use = self.held[number]
            end_use()

    def end_uses(self) -> None:
        for _, end_use in list(self.held.values()):
            end_use()

    # --- queries that load nothing ---------------------------------------------------------------

    def exists(self, number: int) -> bool:
        """Returns whether the instance has had a command. Raises CorruptRow."""
        if (store := self._loaded.get(number)) is not None:
            return store.machine.applied_index > 0
        return self._pages.get(head_name(number)) is not None

    def command_count(self, number: int) -> int:
        """Returns an instance's applied index without loading it. Raises CorruptRow."""
        if (store := self._loaded.get(number)) is not None:
            return store.machine.applied_index
        return InstanceHead.FromString(self._pages.get(head_name(number)) or b"").applied_index

    def machine_of(self, number: int) -> PartitionMachine | None:
        """Returns an instance's state, if it exists, without loading it. Raises CorruptRow."""
        if not self.exists(number):
            return None
        if (store := self._loaded.get(number)) is not None:
            return store.machine
        head = InstanceHead.FromString(self._pages.get(head_name(number)))
        return saved_machine(number, head, self._pages.get)

    # --- deletion and disk space -----------------------------------------------------------------

    def delete(self, number: int) -> InstanceStore | None:
        """Deletes an instance's head now, and its other pages with the next checkpoint. Returns
        the instance if it was loaded."""
        self._changed.pop(number, None)
        if (store := self._loaded.pop(number, None)) is not None:
            # A checkpoint that is being built may still add pages to it.
            head = InstanceHead(saved_bytes=store.saved_bytes, paged_names=store.paged_names)
            self._deleted.append((number, store if number in self._saving else head))
        elif (data := self._pages.get(head_name(number))) is not None:
            self._deleted.append((number, InstanceHead.FromString(data)))
        if len(self._deleted) >= LOADS_PER_CHECKPOINT:
            self._pages.request_checkpoint()
        self._pages.put(head_name(number), None)
        return store

    def count_imported(self, size: int) -> None:
        """Counts an instance whose pages were written without loading it."""
        self._imported_bytes += size

    def count_freed(self, number: int, first_offset: int, size: int) -> None:
        """Counts records that were deleted ahead of their trim. A repeated range counts once."""
        self._freed_bytes[number, first_offset] = size

    def disk_bytes(self) -> int:
        """Estimates the space of all instances, as of the applied index."""
        unsaved = (self._saving | self._changed).values()
        growth = sum(store.disk_bytes() - store.saved_bytes for store in unsaved)
        deleted_bytes = sum(gone.saved_bytes for _, gone in self._deleted)
        deleted_bytes += sum(self._freed_bytes.values())
        return max(0, self._saved_bytes + growth + self._imported_bytes - deleted_bytes)

    # --- checkpoints -----------------------------------------------------------------------------

    def freeze(self, state: SharedGroupState, index: int) -> Iterator[Segment]:
        """Begins the checkpoint at a log index. The result builds its pages as it is consumed."""
        self._saved_bytes += self._imported_bytes
        self._imported_bytes = 0
        self._freed_bytes = {}
        self._saving = self._changed
        self._changed = {}
        self._loads = 0
        deleted, self._deleted = self._deleted, []
        frozen = [(store, store.machine.freeze()) for store in self._saving.values()]
        return self._save(deleted, frozen, state, index)

    def _save(
        self,
        deleted: Sequence[_Deleted],
        frozen: list[tuple[InstanceStore, FrozenPartition]],
        state: SharedGroupState,
        index: int,
    ) -> Iterator[Segment]:
        """Yields the pages of a checkpoint: deleted instances, changed ones, and the group's
        state."""
        for number, gone in deleted:
            self._saved_bytes -= gone.saved_bytes
            for name in gone.paged_names:
                yield self._pages.add_frozen(segment_name(number, name), None)
        while frozen:
            store, changes = frozen.pop()
            size = store.disk_bytes()
            self._saved_bytes += size - store.saved_bytes
            store.saved_bytes = size
            head = InstanceHead(recoveries=state.recoveries, group_index=index, saved_bytes=size)
            yield from store.save_under(head, changes, self._pages)
            del self._saving[store.number]
        state.saved_bytes = max(0, self._saved_bytes)
        yield self._pages.add_frozen(STATE, state.SerializeToString())
        self.unload_unused()

    def reset(self) -> None:
        """Forgets the instances in memory, because another checkpoint has replaced the pages."""
        self._imported_bytes = 0
        self._freed_bytes = {}
        self._loaded = OrderedDict()
        self._changed = {}
        self._deleted = []

    def adopt_size(self, saved_bytes: int) -> None:
        """Takes the size of all instances from a restored or fetched checkpoint."""
        self._saved_bytes = saved_bytes


def _is_being_consumed(store: InstanceStore, now_ms: int) -> bool:
    """Returns whether a recently used instance has a consumer, and so stays loaded on followers
    too.

    Otherwise each checkpoint would unload those beyond the budget, and loading them again would
    request the next checkpoint.
    """
    if store.is_partial or now_ms - store.used_at_ms >= REUSE_MS:
        return False
    sessions = (session for queue in store.machine.queues for session in queue.sessions.values())
    return any(session.timeout_ms for session in sessions)  # The session of a pull has none.
