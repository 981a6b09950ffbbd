"""Runs one replica of a partition on the real engine, without Raft."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cluster import features
from cluster.interfaces import CheckpointMeta
from cluster.raft.configuration import Configuration
from cluster.raft.messages import Entry, EntryKind
from node.base.counters import NodeCounters
from node.partition.commands import Append, Appended, Command, Trim
from node.store.replica import codec
from node.store.replica.attention import Attention
from node.store.replica.clock import NodeTime
from node.store.replica.store import PartitionStore
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.engine import RocksEngine
from node.store.storage.raft_log import RaftLog

GROUP = 7
WALL_MS = 1_760_000_000_000


@dataclass
class SetClock:
    """cluster.interfaces.Clock that the test sets."""

    wall: int = WALL_MS
    monotonic: int = 50

    def wall_ms(self) -> int:
        return self.wall

    def monotonic_ms(self) -> int:
        return self.monotonic


class Node:
    """One replica with its log and checkpoints on an engine of its own; turns are taken by hand."""

    def __init__(self, folder: Path) -> None:
        self.engine = RocksEngine.create(folder / "data", mark_path=folder / "mark")
        self.clock = SetClock()
        self.clock_offset_ms = 0
        self.start()

    def start(self) -> None:
        """As after a restart: what is on the engine, nothing in memory."""
        self.log = RaftLog(self.engine, GROUP)
        self.checkpoints = CheckpointStore(self.engine, GROUP)
        self.counters = NodeCounters()
        self.store = PartitionStore(
            group_id=GROUP,
            reader=self.engine,
            log=self.log,
            time=NodeTime(
                clock=self.clock, offset_ms=lambda: self.clock_offset_ms, skew_ms_max=500
            ),
            counters=self.counters,
            machine_version=features.MACHINE_VERSION,
            attention=Attention(),
        )
        meta = self.checkpoints.meta()
        self.store.restore(meta, self.checkpoints.segments() if meta else ())

    def lead(self, term: int = 1) -> None:
        self.store.leadership_changed(term=term, is_leader=True)

    def write(self, *commands: Command | None) -> list[object]:
        """Append the commands (None: an entry without) to the log, and apply them."""
        entries = []
        for index, command in enumerate(commands, self.log.last_index + 1):
            kind = EntryKind.NOOP if command is None else EntryKind.COMMAND
            data = b"" if command is None else codec.encode(command)
            entries.append(Entry.create(index=index, term=1, kind=kind, data=data))
        batch = self.engine.new_batch()
        self.log.append(batch, entries)
        self.engine.write(batch)
        return self.apply(entries)

    def apply(self, entries: list[Entry]) -> list[object]:
        batch = self.engine.new_batch()
        replies = self.store.apply(entries, batch)
        self.engine.write(batch)
        return replies

    def produce(self, count: int, body: bytes = b"batch", *, created_ms: int = 0) -> int:
        command = Append(self.store.stamp(), body, count)
        if created_ms:
            command.created_count = count
            command.created_min_ms = command.created_max_ms = created_ms
        (reply,) = self.write(command)
        assert isinstance(reply, Appended)
        return reply.base_offset

    def trim(self, first_offset: int) -> None:
        self.write(Trim(self.store.stamp(), first_offset))

    def checkpoint(self) -> CheckpointMeta:
        frozen = self.store.freeze()
        meta = CheckpointMeta(frozen.applied_index, 1, Configuration.of([1]), frozen.live_index)
        batch = self.engine.new_batch()
        self.checkpoints.stage(batch, frozen.changed_segments())
        self.checkpoints.put(batch, meta)
        self.engine.write(batch)
        return meta

    def replay(self) -> None:
        low = self.store.machine.applied_index + 1
        if low <= self.log.last_index:
            self.apply(self.log.entries(low, self.log.last_index, 1 << 30))

    def bodies(self, offset: int, bytes_max: int = 1 << 20) -> list[tuple[int, bytes]]:
        stored = self.store.read(offset, bytes_max=bytes_max)
        return [(batch.row.base_offset, batch.batch) for batch in stored]
