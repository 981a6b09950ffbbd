"""The interfaces between the cluster and its environment.

Each is a Protocol, so that the simulator can substitute its own implementation. tests/conformance
checks that both implementations behave alike.

    Engine        an ordered key-value store on one disk      node/store/storage/engine.py
    LogStore      one group's log and hard state              node/store/storage/raft_log.py
    SnapshotStore one group's durable checkpoint              node/store/storage/checkpoints.py
    Machine       one group's replicated state machine        node/store/replica, controller
    Transport     messages between nodes                      cluster/transport.py
    Clock         wall and monotonic milliseconds             node/server/node.py

All of them are used from one event loop on one thread. Only `async` methods suspend.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from cluster.pages import PageStore, PageUsage

# Implementations import the Raft types that appear in these interfaces from here.
from cluster.raft.configuration import Configuration as Configuration
from cluster.raft.errors import Compacted as Compacted
from cluster.raft.messages import Entry as Entry
from cluster.raft.messages import EntryKind as EntryKind
from cluster.raft.messages import HardState as HardState
from cluster.raft.messages import Message
from cluster.raft.messages import data_bytes as data_bytes


class StorageError(Exception):
    """The disk or the engine failed.

    The error is never retried or ignored, because a retried fsync can report success after the data
    was dropped. The replica stops with an error, and after an engine failure so does the process.
    """


class LostDurableData(StorageError):
    """Durable data is missing: files are corrupt, end before the durable mark, or are an older
    copy."""


class CorruptEntry(StorageError):
    """A durable entry has a wrong CRC or is missing from the log.

    `index` identifies the entry, or is 0 if more than one is affected.
    """

    def __init__(self, message: str, *, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


class CorruptRow(StorageError):
    """A row failed the engine's checksum.

    The engine keeps running. Whether the row can be recovered elsewhere depends on its purpose.
    """


class CorruptPage(CorruptRow):
    """A page is damaged, and another replica may have a copy.

    `name` is that of the page if `is_located`. Otherwise a scan failed at or after that name.
    """

    def __init__(self, message: str, name: bytes, *, is_located: bool) -> None:
        super().__init__(message)
        self.name = name
        self.is_located = is_located


class WriteBatch(Protocol):
    """A list of writes that is applied atomically and in order."""

    def put(self, key: bytes, value: bytes) -> None: ...
    def delete(self, key: bytes) -> None: ...
    def delete_range(self, begin: bytes, end: bytes) -> None:
        """Deletes begin <= key < end. If begin > end, the whole batch fails."""


class EngineReader(Protocol):
    """Reads the engine or a snapshot of it. Keys are in unsigned byte order. Every method may raise
    CorruptRow."""

    def get(self, key: bytes) -> bytes | None: ...
    def scan(
        self, begin: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows with begin <= key < end in ascending order, or descending if
        `reverse`."""


class EngineSnapshot(EngineReader, Protocol):
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class BlobFile:
    """A file of large values. A deleted value counts as live until a compaction drops its row."""

    number: int
    live_bytes: int
    garbage_bytes: int


class Engine(EngineReader, Protocol):
    """An ordered key-value store.

    Writes are visible immediately, and durable when a `sync` that began after them returns. Crash
    recovery yields a prefix of the written batches, never part of a batch.
    """

    @property
    def is_encrypted(self) -> bool:
        """Whether values are encrypted. Keys never are, so they must then hold no text of users."""

    def new_batch(self) -> WriteBatch: ...
    def write(self, batch: WriteBatch) -> None:
        """Writes and consumes the batch without syncing it.

        It never rejects a write because of load; see `pressure`. Raises StorageError, after which
        the process must stop.
        """

    def open_batch(self) -> WriteBatch:
        """Returns the batch that the engine itself writes before its next read, write or sync.

        Its rows count as written, so rows that need no sync can share the cost of a later write.
        The batch is valid only until the next call of the engine.
        """

    @property
    def pressure(self) -> float:
        """The backlog of flushes and compactions. At 1.0 or more, callers must stop appending until
        it falls, or `write` will block the event loop."""

    @property
    def room_bytes(self) -> int:
        """A recent measurement of the disk space available for new data. It excludes the free space
        reserved for writes that are still in memory. Raises StorageError."""

    def last_flush_ms(self) -> float:
        """Returns how long the disk took for the latest sync that has ended."""

    async def sync(self) -> None:
        """Makes earlier writes durable. Calls must not overlap, which is asserted.

        Raises StorageError, after which the process must stop.
        """

    def start_sync(self, done: Callable[[StorageError | None], None]) -> None:
        """Works like `sync`, but calls `done` from the event loop with the error, if any.

        It needs no task, which saves two iterations of the loop. It may also raise StorageError.
        """

    async def compact_range(self, begin: bytes, end: bytes, *, is_forced: bool = True) -> None:
        """Drops the deleted rows in begin <= key < end from the tables. This may take minutes.

        Their large values become garbage, and a blob file with nothing else is deleted. Unless it
        `is_forced`, it skips the tables that no later write overlaps. Raises StorageError, in which
        case no data is lost.
        """

    def compaction_bytes(self) -> int:
        """Returns the temporary disk space that `compact_range` needs."""

    async def blob_files(self) -> list[BlobFile]:
        """Returns the files of large values, oldest first. Raises StorageError."""

    async def rewrite_blobs(self, last_number: int) -> None:
        """Replaces the blob files up to `last_number` by new ones without garbage. That needs space
        for their live values and for a compaction. Raises StorageError, and then loses no data."""

    def table_bytes(self) -> int:
        """Returns how much of `stored_bytes` is in tables, as opposed to blob files."""

    def pinned_bytes(self) -> int:
        """Returns the size of the replaced blob files that snapshots still keep on the disk."""

    def stored_bytes(self) -> int:
        """Returns the size of the engine's files, including deleted data not yet reclaimed."""

    def garbage_bytes(self) -> int:
        """Returns how much of `stored_bytes` is known to be garbage."""

    def disk_free_bytes(self) -> int:
        """Returns the free space on the disk. Raises StorageError."""

    def snapshot(self) -> EngineSnapshot: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class CheckpointMeta:
    """Describes a checkpoint: the machine's state after applying the entry at (`index`, `term`).

    `configuration` is the one in effect at that entry, and may be joint. No entry below
    `live_index` holds a live record.
    """

    index: int
    term: int
    configuration: Configuration
    live_index: int


class LogStore(Protocol):
    """The stored log of one group.

    The entries in [first_index, last_index] are the Raft log, which is contiguous and readable by
    index. Entries below first_index are the history. They are kept while they hold live records, so
    the history may have gaps.

    `append` and the other writing methods add to the caller's batch, which the caller must write.
    Their changes are visible through this object immediately, even before that write.
    """

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int:
        """The last index, or first_index - 1 if the log is empty."""

    @property
    def read_bytes(self) -> int:
        """The total read from the engine so far. Each entry counts as a few KiB more than its size,
        to reflect the fixed cost of a read."""

    @property
    def hard_state(self) -> HardState: ...
    @property
    def configurations(self) -> Sequence[tuple[int, Configuration]]:
        """(index, configuration) pairs in ascending order: first that of the compaction point, then
        one for each CONFIGURATION entry in the log."""

    @property
    def log_bytes(self) -> int:
        """The approximate size of all stored entries."""

    def term(self, index: int) -> int:
        """Returns an entry's term. Raises Compacted below first_index - 1 and IndexError above
        last_index."""

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Returns the entries in [low, high] whose data fits in `bytes_max`, but at least one.

        Raises Compacted, IndexError or CorruptEntry.
        """

    def entry(self, index: int, snapshot: EngineSnapshot | None = None) -> Entry | None:
        """Returns an entry of the log or history, or None if deleted. Raises CorruptEntry."""

    def cached(self, index: int) -> Entry | None:
        """Returns an entry of the log if it is in memory."""

    def tail_start(self, bytes_max: int) -> int:
        """Returns approximately the lowest index, at least first_index, from which the rest of the
        log fits in `bytes_max`."""

    def bytes_below(self, index: int) -> int:
        """Returns the approximate size of the stored entries below `index`."""

    def bytes_between(self, first: int, last: int) -> int:
        """Returns the approximate size of the stored entries from `first` to `last`."""

    def found(self, batch: WriteBatch, configuration: Configuration) -> None:
        """Stores a founding replica's initial configuration at index 0. The log must be empty."""

    def append(self, batch: WriteBatch, entries: Sequence[Entry]) -> None:
        """Discards all entries from entries[0].index on and appends `entries`, in one batch."""

    def put_hard_state(self, batch: WriteBatch, hard_state: HardState) -> None: ...

    def compact(self, batch: WriteBatch, index: int) -> None:
        """Advances first_index to index + 1 without deleting any entry."""

    def delete_history(self, batch: WriteBatch, below: int) -> None:
        """Deletes the stored entries with index < min(below, first_index)."""

    def delete_ranges(self, batch: WriteBatch, ranges: Sequence[tuple[int, int, int]]) -> None:
        """Deletes ranges of entries below first_index.

        Each range is (first, last, approximate bytes). A size of 0 means all that is stored there.
        """

    def repair(self, batch: WriteBatch, entry: Entry) -> None:
        """Replaces a corrupt entry with an intact copy, unless the entry has been deleted."""

    def stage(self, batch: WriteBatch, entries: Sequence[Entry]) -> None:
        """Stores entries of a catch-up outside the log until `switch`. It is idempotent."""

    @property
    def staged_index(self) -> int:
        """The highest staged index, or 0 if there is none. It survives a restart."""

    def unstage(self, batch: WriteBatch) -> None:
        """Deletes all staged entries."""

    def switch(self, batch: WriteBatch, meta: CheckpointMeta, applied_index: int) -> None:
        """Completes a catch-up in one batch.

        The store keeps its own entries up to `applied_index` and the staged ones up to meta.index,
        and discards later ones. first_index becomes meta.index + 1.
        """

    def drop(self, batch: WriteBatch) -> None:
        """Deletes the written log, history and staged entries when the replica is removed."""


class SnapshotStore(PageStore, Protocol):
    """The durable checkpoint of one group: a metadata row and named segments of machine state.

    `stage` writes the next checkpoint in any number of batches, and `put` or `replace` activates it
    atomically. A reader, or recovery after a crash, sees either the old checkpoint or the complete
    new one. A name that begins with PAGE is that of a page (pages.py), which `segments` omits.
    """

    usage: PageUsage

    def meta(self, reader: EngineReader | None = None) -> CheckpointMeta | None: ...
    def segments(self, reader: EngineReader | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yields (name, data) pairs in ascending order of name."""

    def stage(self, batch: WriteBatch, changed: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Adds segments to the next checkpoint. A value of None deletes the segment."""

    def stage_fetched(self, batch: WriteBatch, fetched: Iterable[tuple[bytes, bytes]]) -> None:
        """Adds the results of another replica's `segments` and `pages`, for `replace`."""

    def pages(
        self, reader: EngineReader, begin: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        """Verifies and yields the pages as they are stored, with PAGE before their names. An empty
        `end` is no limit. Raises CorruptPage, or CorruptRow if no repair is possible."""

    def repair_pages(self, batch: WriteBatch, copies: Iterable[tuple[bytes, bytes]]) -> None:
        """Replaces damaged pages by results of another replica's `pages`. Raises CorruptRow or
        ValueError if a copy is damaged too, or a damaged page depends on the checkpoint."""

    def staged(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the staged segments whose batches have been written. Raises CorruptRow."""

    def abandon(self, batch: WriteBatch) -> None:
        """Discards any staged segments of an unfinished checkpoint."""

    def put(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        """Activates a checkpoint that consists of the current one plus the staged changes."""

    def replace(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        """Activates a checkpoint of only the staged segments, at the end of a catch-up."""

    def drop(self, batch: WriteBatch) -> None:
        """Deletes everything written for the checkpoint when the replica is removed."""


# Yields None after each step, and at last the function that switches to the loaded state.
Loading = Iterator[Callable[[], None] | None]


class FrozenState(Protocol):
    """A machine's state at one applied index, unaffected by entries applied later.

    It is serialized as the iterator advances, so the owner can spread the work over many turns.
    """

    applied_index: int
    live_index: int

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields the segments changed since the previous freeze. Each step takes at most 5 ms."""


class UnusableDifference(Exception):
    """A difference is too large or does not fit the replica, which then needs a complete copy."""


class OutgoingDifference(Protocol):
    """What a replica with the checkpoint `base_index` lacks. The methods raise CorruptRow."""

    base_index: int
    page_bytes: int

    def compare(self) -> Iterator[None]:
        """Finds the difference in short steps, and estimates `page_bytes`."""

    def pages(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields what the receiver needs in place of `SnapshotStore.pages`."""


class IncomingDifference(Protocol):
    """One attempt to fetch a difference, which calls the methods in this order.

    It is valid only while both the applied index and the checkpoint are at `base_index`. The
    methods raise CorruptRow or UnusableDifference.
    """

    base_index: int
    holdings: bytes

    def survey(self) -> Iterator[None]:
        """Deletes the pages of earlier attempts in short steps, and then sets `holdings`."""

    def stage(self, batch: WriteBatch, fetched: Sequence[tuple[bytes, bytes]]) -> None:
        """Takes the place of `SnapshotStore.stage_fetched`."""

    def prepare(self, batch: WriteBatch) -> Iterator[None]:
        """Adds deletions in short steps to a batch, which only an installation may write."""

    def install(self, batch: WriteBatch, restore: Callable[[], None]) -> None:
        """Wraps the result of `Machine.load`."""


class Differences(Protocol):
    """Spares a catch-up the pages that its receiver has.

    Such a machine's pages refer to entries that another replica may have deleted. A complete copy
    therefore keeps none of the receiver's entries, and no attempt reuses what another has staged.
    """

    def incoming(self, base_index: int) -> IncomingDifference: ...
    def outgoing(
        self, snapshot: EngineSnapshot, holdings: bytes, last_index: int
    ) -> OutgoingDifference: ...


class Machine(Protocol):
    """A deterministic state machine: the same entries in the same order produce the same state and
    replies on every replica."""

    def apply(self, entries: Sequence[Entry], batch: WriteBatch) -> list[object]:
        """Applies committed, durable entries of every kind, in index order.

        Returns one reply per entry, which is None for kinds other than COMMAND. Derived rows, such
        as a record index, are added to `batch`. A machine may stop after a costly entry, and then
        gets the others again in the next turn.
        """

    @property
    def is_watched(self) -> bool:
        """Whether anything waits for changes of this machine while its replica is a follower. If
        not, the replica may apply entries some milliseconds later, in larger batches."""

    def freeze(self) -> FrozenState: ...
    def mark_all_changed(self) -> None:
        """Makes the next `freeze` include every segment, because the stored ones are corrupt."""

    def live_index(self) -> int:
        """Returns the index below which no entry holds a live record, as `freeze` would."""

    @property
    def differences(self) -> Differences | None:
        """It is None unless the machine keeps records in its pages."""

    def history(self, reader: EngineReader, above: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields (entry index, row key, row value) for the live derived rows of entries above
        `above`, in ascending order.

        A replica that catches up needs these rows in addition to the checkpoint. The keys are
        engine keys and are the same on every node. An empty key stands for an entry whose rows are
        pages. Raises CorruptRow.
        """

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        """Returns ranges of entries below `below` without live records, for
        `LogStore.delete_ranges`.

        They can be deleted once a durable checkpoint includes their effects. Each range is returned
        only once.
        """

    def finished_bytes(self, below: int) -> int:
        """Returns the approximate size of the entries that `take_finished` would return."""

    def delete_stale_rows(self, batch: WriteBatch) -> None:
        """Deletes the derived rows of records that are not live in the current state, including
        those of unapplied entries. It is called after a catch-up or after copying rows from another
        replica."""

    def row_range(self) -> tuple[bytes, bytes]:
        """Returns (begin, end) of the key range that holds exactly this machine's derived rows."""

    def load(self, meta: CheckpointMeta, segments: Iterable[tuple[bytes, bytes]]) -> Loading:
        """Prepares a `restore` in short steps, which leave the state unchanged."""

    def restore(self, meta: CheckpointMeta | None, segments: Iterable[tuple[bytes, bytes]]) -> None:
        """Replaces all state with a checkpoint, or with the initial state if `meta` is None. If
        iterating over `segments` raises, the state is unchanged."""

    def due_upgrade(self) -> bytes | None:
        """Returns a command that must be applied before a leader may serve, or None. It must be
        None once that command has been applied."""

    def leadership_changed(self, *, term: int, is_leader: bool) -> None:
        """Reports a change of leadership. `is_leader` becomes true only after the no-op of the
        leader's term and any `due_upgrade` have been applied."""


class Run(NamedTuple):
    """What a node's data recorded at its start (runs.py). 0 means that its release does not say."""

    starts: int = 0  # with this data, including this one
    former_boot_ids: tuple[str, ...] = ()  # latest first
    periods: int = 0


@dataclass(frozen=True, slots=True)
class Peer:
    """One process of a node, as its peers see it.

    `boot_id` changes with every start. `endpoint` is the peer address that the node advertises.
    """

    node_id: int
    incarnation: str
    boot_id: str
    endpoint: str = ""
    run: Run = Run()  # noqa: RUF009


@dataclass(frozen=True, slots=True)
class Leads:
    """The groups that a node leads, as (group_id, term) pairs.

    If `since` is 0, the list is complete. That form is sent on connection and on request. Otherwise
    it lists the changes after version `since`, with term 0 for a group that the node no longer
    leads.
    """

    groups: tuple[tuple[int, int], ...]
    version: int
    since: int = 0


@dataclass(frozen=True, slots=True)
class Load:
    """A node's recent load (load.py). `backlogs` counts the queues and readers whose deliveries
    leave messages waiting, and `delivered_per_s` is their total rate."""

    is_short_of_cpu: bool = False
    backlogs: int = 0
    delivered_per_s: int = 0


NO_LOAD: Final = Load()


@dataclass(frozen=True, slots=True)
class NodeBeat:
    """A node's heartbeat to a peer, sent in the same envelope as its groups' heartbeats.

    wall_ms             the sender's wall clock, for measuring clock skew
    leads               changes to the groups that it leads; before 0.8.0, None if there are none
    avoids_leadership   it should not be made a leader
    asks_leads          it needs the complete list of groups that the receiver leads
    disk_full           it rejects records, and may soon reject other entries too
    ignored_jump_ms     its wall clock minus its steady clock (cluster_time.py)
    unconfirmed_ms      its steady clock minus its confirmed time
    reserve_bytes       with `disk_full`, what it can still store (`SpaceAccount.reserve_bytes`)
    load                what flow control needs to know of it
    is_last_resort      although it avoids leadership, it accepts what no other node can lead
    flush_ms            how long its flushes take (disk_health.py); None before 0.9.0
    disk_hangs          it must count as down, and the rest of the envelope is void
    """

    wall_ms: int
    leads: Leads | None = None
    avoids_leadership: bool = False
    asks_leads: bool = False
    disk_full: bool = False
    ignored_jump_ms: int = 0
    unconfirmed_ms: int = 0
    reserve_bytes: int = 0
    load: Load = NO_LOAD
    is_last_resort: bool = False
    flush_ms: int | None = None
    disk_hangs: bool = False


@dataclass(slots=True)
class Envelope:
    """Everything that one node sends to another in one turn. `messages` holds (group_id, message)
    pairs."""

    beat: NodeBeat | None
    messages: list[tuple[int, Message]]


@dataclass(frozen=True, slots=True)
class CatchUpRequest:
    """A request by `to_replica` for the checkpoint of `from_replica` and its untrimmed entries
    above max(applied_index, staged_index). With `holdings`, it asks for a difference instead, which
    a sender of an earlier release ignores."""

    group_id: int
    from_replica: int
    to_replica: int
    applied_index: int
    staged_index: int
    holdings: bytes = b""


@dataclass(slots=True)
class CatchUpChunk:
    """One message of a catch-up stream.

    It holds exactly one of: `meta` (first), ascending `entries` with their derived `rows`,
    `segments`, or `done` (last). The transport adds a CRC-32 to each chunk and rejects a mismatch.
    `is_difference` and `size_bytes`, the estimated disk space of the stream, accompany `meta`.
    """

    meta: CheckpointMeta | None = None
    entries: Sequence[Entry] = ()
    rows: Sequence[tuple[bytes, bytes]] = ()
    segments: Sequence[tuple[bytes, bytes]] = ()
    done: bool = False
    is_difference: bool = False
    size_bytes: int = 0

    @property
    def page_bytes(self) -> int:
        return sum(len(name) + len(data) for name, data in self.segments)


class Receiver(Protocol):
    """The callbacks of a transport, which run on the event loop. cluster/host.py and
    node/server/node.py implement them."""

    async def admit(self, peer: Peer, source: str, method: str) -> None:
        """Raises PeerError if the process must not act as its node. Each stream and request of a
        member waits for this. `source` is its host, and `method` is empty except for calls."""

    def refused(self, error: PeerError) -> None:
        """Reports that a peer does not admit this process, with a code of ADMISSION_REFUSALS."""

    def receive(self, peer: Peer, envelope: Envelope) -> None: ...
    def peer_connected(self, node_id: int) -> None:
        """Reports a new outgoing stream to the node, which needs a complete NodeBeat."""

    def peer_lost(self, node_id: int) -> None:
        """Reports that the outgoing stream broke, so the latest messages may have been lost."""

    async def call(self, node_id: int, method: str, request: bytes) -> bytes:
        """Serves a unary request from a peer. Raises PeerError to respond with an error."""

    def catch_up(self, request: CatchUpRequest) -> AsyncIterator[CatchUpChunk]:
        """Serves a catch-up. Raises PeerError."""


def shown(identity: str) -> str:
    """Hashes a cluster id or an incarnation for clients and logs. With the real value, anyone who
    can reach the peer port could impersonate a member."""
    return hashlib.sha256(identity.encode()).hexdigest()[:32] if identity else ""


class PeerError(Exception):
    """A peer was unreachable or rejected a request. `code` is a short upper-case word, such as
    UNREACHABLE, WRONG_CLUSTER, BUSY, NOT_FOUND, NOT_LEADER or TIMEOUT."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message


class PeerAbsent(PeerError):
    """The peer's host has refused the connection, which means that the peer is not running."""

    def __init__(self, message: str) -> None:
        super().__init__("UNREACHABLE", message)


class Transport(Protocol):
    """Carries messages between nodes. Sending never blocks: buffers are bounded and messages may be
    dropped. Messages between two nodes stay in order for the life of a stream."""

    def set_peer(self, node_id: int, endpoint: str | None) -> None:
        """Sets a node's address ("host:port"). None removes the node."""

    def send(self, node_id: int, envelope: Envelope) -> None: ...
    def unsent_bytes(self, node_id: int) -> int:
        """Returns the approximate size of the envelopes still queued for the node."""

    def trouble(self, node_id: int) -> PeerError | None:
        """Returns why a known node is unreachable, or None if it is reachable or untried."""

    async def call(
        self, node_id: int, method: str, request: bytes, *, timeout_ms: int, endpoint: str = ""
    ) -> bytes:
        """Makes a unary call to a peer. Raises PeerError.

        `endpoint` overrides the address, for a seed whose node id is unknown.
        """

    def fetch_catch_up(self, node_id: int, request: CatchUpRequest) -> AsyncIterator[CatchUpChunk]:
        """Streams a catch-up from a peer. Raises PeerError, possibly in mid-stream."""


class Clock(Protocol):
    def wall_ms(self) -> int: ...
    def monotonic_ms(self) -> int: ...
