"""Three replicas of one group as a host runs them, without hosts: turns, disks and messages are
moved by hand."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from random import Random

from cluster.deferred import DeferredProposals
from cluster.group import Group
from cluster.interfaces import CheckpointMeta, EngineReader, Loading, WriteBatch
from cluster.raft.configuration import Configuration
from cluster.raft.messages import Entry, EntryKind, InstallSnapshot, Message
from cluster.raft.state import RaftOptions
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.raft_log import RaftLog
from node.store.storage.tail_cache import TailBudget
from tests.simulation.memory_engine import MemoryEngine

GROUP = 7


class FrozenList:
    def __init__(self, applied_index: int, commands: list[bytes]) -> None:
        self.applied_index = applied_index
        self.live_index = applied_index + 1
        self._segment = b"\n".join(commands)

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        yield b"all", self._segment


class ListMachine:
    """Keeps the commands in order, and answers with each itself."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.commands: list[bytes] = []

    def apply(self, entries: Sequence[Entry], batch: WriteBatch) -> list[object]:
        self.applied_index = entries[-1].index
        found = [entry.data if entry.kind is EntryKind.COMMAND else None for entry in entries]
        self.commands += [data for data in found if data is not None]
        return list(found)

    def freeze(self) -> FrozenList:
        return FrozenList(self.applied_index, self.commands)

    def mark_all_changed(self) -> None:
        pass

    def live_index(self) -> int:
        return self.applied_index + 1

    @property
    def differences(self) -> None:
        return None

    def history(self, reader: EngineReader, above: int) -> Iterator[tuple[int, bytes, bytes]]:
        return iter(())

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        return []

    def finished_bytes(self, below: int) -> int:
        return 0

    @property
    def is_watched(self) -> bool:
        return True

    def delete_stale_rows(self, batch: WriteBatch) -> None:
        pass

    def row_range(self) -> tuple[bytes, bytes]:
        return b"", b""

    def load(self, meta: CheckpointMeta, segments: Iterable[tuple[bytes, bytes]]) -> Loading:
        yield lambda: self.restore(meta, segments)

    def restore(self, meta: CheckpointMeta | None, segments: Iterable[tuple[bytes, bytes]]) -> None:
        self.applied_index = 0 if meta is None else meta.index
        self.commands = [c for _, data in segments for c in data.split(b"\n") if c]

    def due_upgrade(self) -> None:
        return None

    def leadership_changed(self, *, term: int, is_leader: bool) -> None:
        pass


class GroupHarness:
    """Messages to and from a replica that is `cut` are lost. One that stopped is left alone, as a
    host does it."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.cut: set[int] = set()
        self.machines = {replica_id: ListMachine() for replica_id in (1, 2, 3)}
        self.groups = {replica_id: self._group(replica_id) for replica_id in (1, 2, 3)}
        self._on_the_way: list[Message] = []

    def _group(self, replica_id: int) -> Group:
        engine = MemoryEngine()
        return Group(
            deferred=DeferredProposals(),
            group_id=GROUP,
            replica_id=replica_id,
            engine=engine,
            log=RaftLog(engine, GROUP, TailBudget()),
            snapshots=CheckpointStore(engine, GROUP),
            machine=self.machines[replica_id],
            founding=Configuration.of([1, 2, 3]),
            options=RaftOptions(),
            random=self.random,
            is_away=lambda _: False,
            wanted=lambda _: None,
        )

    def turn(self, replica_id: int) -> None:
        """With its flush."""
        group = self.groups[replica_id]
        if group.failure is not None:
            return
        batch = group.engine.new_batch()
        messages, must_sync, install = group.collect(batch)
        group.apply(batch)
        group.engine.write(batch)
        if must_sync:
            messages = messages + group.synced()
        self._on_the_way += messages
        if install is not None:
            self._install(group, install)

    def deliver(self) -> None:
        """All that is on the way now."""
        messages, self._on_the_way = self._on_the_way, []
        for message in messages:
            group = self.groups[message.to]
            if group.failure is None and not {message.sender, message.to} & self.cut:
                group.step(message)

    def settle(self, rounds: int = 12) -> None:
        for _ in range(rounds):
            for replica_id in self.groups:
                self.turn(replica_id)
            self.deliver()

    def tick(self) -> None:
        for group in self.groups.values():
            group.core.tick()

    def campaign(self, replica_id: int) -> None:
        """Nobody hears a leader any more, and this one is the first to notice."""
        cut, self.cut = self.cut, set(self.groups)
        for _ in range(RaftOptions().election_ticks):
            self.tick()
            self.settle(1)
        self.cut = cut
        self.groups[replica_id].campaign()

    def elect(self, replica_id: int) -> None:
        """Returns when it has won and said nothing yet."""
        self.campaign(replica_id)
        core = self.groups[replica_id].core
        for _ in range(6):
            if not core.leads_since_index:
                self.settle(1)
        assert core.leads_since_index, f"replica {replica_id} does not lead"

    def checkpoint(self, replica_id: int) -> None:
        """And nothing of the log below it is kept."""
        group = self.groups[replica_id]
        meta, frozen = group.freeze()
        if meta.index <= group.checkpoint_index:
            return
        batch = group.engine.new_batch()
        group.snapshots.stage(batch, frozen.changed_segments())
        for _ in range(2):  # what came after the checkpoint before is kept: there is none
            group.put_checkpoint(batch, meta, tail_bytes_max=0)
        group.engine.write(batch)

    def _install(self, group: Group, order: InstallSnapshot) -> None:
        sender = self.groups[order.sender]
        meta = sender.snapshots.meta()
        if meta is None or meta.index < order.snapshot_index or self.cut:
            group.core.snapshot_refused()
            return
        staged, batch = group.engine.new_batch(), group.engine.new_batch()
        group.snapshots.stage(staged, sender.snapshots.segments())
        group.engine.write(staged)
        group.install(batch, meta, lambda: group.machine.restore(meta, group.snapshots.staged()))
        group.engine.write(batch)
