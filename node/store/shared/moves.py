"""Carries out this node's part in moving shared topics to Raft groups of their own.

    BeginMove ──► the leader seals ──► each founder copies ──► election ──► FinishMove ──► deletion

A move only goes forward, and each step follows from replicated state. To the services, it looks
like a change of leader.

The leader of the shared group *seals* the topic's instance, which ends its writes. The *founders*
are the first replicas of the new group, and each copies the instance from its own node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from itertools import count

from cluster.api import Claim, Cluster, ControllerUnavailable, NotEnoughSpace
from cluster.controller.model import CatalogGroup
from cluster.interfaces import (
    CheckpointMeta,
    Configuration,
    CorruptRow,
    Engine,
    Entry,
    EntryKind,
    HardState,
    WriteBatch,
)
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, backoff_s, poll_until, retry
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.commands import FinishMove
from node.store.metadata.shared.model import slot_of_instance
from node.store.metadata.topics.model import Topic
from node.store.replica.instance import head_name, segment_name
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.reconciler import ReplicaReconciler
from node.store.replica.shared_store import SharedStore
from node.store.shared.move_space import MoveSpace
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.log_meta import unseal
from node.store.storage.raft_log import RaftLog
from node.store.storage.record_index import RecordIndex
from node.v1.shared_pb2 import InstanceHead

logger = logging.getLogger(__name__)

_COPIES_MAX = 4  # at the same time
_FIRST_PAUSE_S = 0.01
_PAUSE_S_MAX = 0.2
_DAMAGED_PAUSE_S = 10.0
# The new group's first term is this far above the seal's. Clients see terms as leader epochs, which
# must not fall, and a node with an older catalog still reports the shared group's rising terms.
_TERM_MARGIN = 1_000
_BATCH_BYTES = 1 << 20
_ROW_BYTES = 4 << 10  # the fixed cost of a row, expressed in bytes


class Moves:
    """Fills the founding replicas on this node, and finishes the moves of the groups led here."""

    def __init__(
        self,
        cluster: Cluster,
        catalog: TopicCatalog,
        replicas: LocalReplicas,
        reconciler: ReplicaReconciler,
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._reconciler = reconciler
        self._engine = cluster.platform.engine
        self._space = MoveSpace(cluster, replicas)
        self._founding = KeyedTasks(tasks, "found")
        self._finishing = KeyedTasks(tasks, "finish move")
        self._copy_slots = asyncio.Semaphore(_COPIES_MAX)
        reconciler.start_prefill = self._start_prefill
        cluster.watch_leaders(self._leader_changed)

    def _moving_topic(self, number: int) -> Topic | None:
        """Returns the topic if it is moving. The catalog lists founders only during a move."""
        topic = self._catalog.topic(number)
        return topic if topic is not None and topic.founders else None

    def _start_prefill(self, row: CatalogGroup, replica_id: int) -> bool:
        """Starts to fill a new replica if it is a founder, and returns whether it is one."""
        topic = self._moving_topic(row.owner)
        if topic is None or replica_id not in topic.founders:
            return False
        self._reconciler.reserve(row.group_id, replica_id)
        self._founding.start(row.group_id, self._fill_founder, topic, replica_id)
        return True

    async def _fill_founder(self, topic: Topic, replica_id: int) -> None:
        """Copies the instance until that succeeds. If the move ends first, the replica starts empty
        and catches up with the others."""
        group_id = topic.group_ids[0]
        last_batch = None
        attempts = count(1)
        has_lacked_space = False
        while last_batch is None and self._moving_topic(topic.number):
            if (source := self._source(topic)) is None:
                await asyncio.sleep(backoff_s(next(attempts), _FIRST_PAUSE_S, _PAUSE_S_MAX))
                continue
            assert isinstance(source.store, SharedStore)
            try:
                with self._space.for_copy(source.store, topic.number) as claim:
                    async with self._copy_slots:
                        last_batch = await self._copy(topic, source, claim)
            except NotEnoughSpace as error:
                if not has_lacked_space:
                    logger.warning("the move of %s waits: %s", topic.name, error)
                has_lacked_space = True
                await self._space.await_space()
                continue
            except (CorruptRow, ValueError) as error:
                logger.error("%s cannot be copied from its shared group: %s", topic.name, error)
                await asyncio.sleep(_DAMAGED_PAUSE_S)
            if last_batch is None:
                self._reconciler.reserve(group_id, replica_id)  # erases the partial copy
                await asyncio.sleep(RETRY_S)
        self._reconciler.release(group_id, replica_id, last_batch)

    def _source(self, topic: Topic) -> LocalReplica | None:
        """Returns the replica of the shared group if it has the sealed instance."""
        pool = self._catalog.shared_groups()
        if pool is None or not self._moving_topic(topic.number):
            return None
        host = self._replicas.get(pool.group_ids[slot_of_instance(topic.group_ids[0])])
        if host is None or host.raft.failure is not None or host.raft.is_salvaged:
            return None
        assert isinstance(host.store, SharedStore)
        return host if topic.number in host.store.sealed else None

    async def _copy(
        self, topic: Topic, source: LocalReplica, claim: Claim | None
    ) -> WriteBatch | None:
        """Returns the batch that completes the replica, or None if the copy was abandoned."""
        # Seed reads the stored state, which includes the seal only after a checkpoint.
        await self._cluster.checkpoint(source.raft, lambda: None)
        if self._source(topic) is not source:
            return None
        assert isinstance(source.store, SharedStore)
        with closing(Seed(self._engine, source.store, topic.number)) as seed:
            # After a restart or a catch-up, the checkpoint may list an instance whose records are
            # already deleted. A current catalog then says that the move is over.
            try:
                await self._cluster.controller.refresh()
            except ControllerUnavailable:
                return None
            if not self._moving_topic(topic.number):
                return None
            for written_bytes in seed.copy(topic.founders):
                await asyncio.sleep(0)
                await poll_until(lambda: self._engine.pressure < 1.0, RETRY_S)
                if self._catalog.topic(topic.number) is None:
                    return None
                if claim is not None:
                    claim.wrote(written_bytes)
                    if self._space.is_exhausted:
                        return None  # While it waited, its snapshot would keep all deleted data.
            return seed.last_batch

    def _leader_changed(self, group_id: int) -> None:
        local = self._replicas.get(group_id)
        # A mirror can add partitions during a move. Their leaders say nothing about the copy.
        if local is not None and local.partition == 0 and self._moving_topic(local.topic):
            self._finishing.start(group_id, self._finish, local)

    async def _finish(self, local: LocalReplica) -> None:
        """Tells the catalog that the move is complete.

        A leader of the new group has committed an entry, so a majority has the copy on disk.
        """

        async def propose() -> None:
            if local.raft.is_leader and (topic := self._moving_topic(local.topic)):
                await self._cluster.controller.propose(FinishMove(topic_id=topic.topic_id))
                logger.info("topic %s has moved to a group of its own", topic.name)

        await retry(propose, on=ControllerUnavailable, pause_s=SLOW_RETRY_S)


class Seed:
    """Copies a sealed instance into the storage of a replica, as if that had finished a catch-up.

    The result depends only on the instance and its seal, so all founders begin with the same log.
    Each batch becomes an entry under the index that the instance gave its command.

    Reads an instance from a snapshot of the engine, which the owner must `close`. The shared
    group's stored checkpoint must include the seal.
    """

    def __init__(self, engine: Engine, shared: SharedStore, number: int) -> None:
        self._engine = engine
        self._number = number
        self._group_id = shared.id_of(number)
        self._term = shared.sealed[number] + _TERM_MARGIN
        self._prefix = shared.key_prefix(number)
        self._read_entry = shared.read_entry
        self._snapshot = engine.snapshot()
        self.last_batch = engine.new_batch()

    def close(self) -> None:
        self._snapshot.close()

    def copy(self, founders: tuple[int, ...]) -> Iterator[int]:
        """Writes a batch in each step and yields its size. It leaves the `last_batch`, which
        completes the replica, to the caller. Raises CorruptRow or ValueError at damaged data."""
        log = RaftLog(self._engine, self._group_id)
        checkpoints = CheckpointStore(self._engine, self._group_id)
        head = InstanceHead.FromString(self._page(head_name(self._number)))
        last_index = head.applied_index + 1  # A checkpoint's index must be above 0.
        live_index = yield from self._copy_records(log, last_index)
        yield from self._copy_state(checkpoints, head)
        meta = CheckpointMeta(last_index, self._term, Configuration.of(founders), live_index)
        log.switch(self.last_batch, meta, 0)
        log.put_hard_state(self.last_batch, HardState(self._term, 0, last_index))
        checkpoints.put(self.last_batch, meta)

    def _copy_records(self, log: RaftLog, last_index: int) -> Generator[int, None, int]:
        """Copies the index rows and their commands. Returns the index of the first entry with
        records, or `last_index` if there is none."""
        size = 0  # of the current write batch
        rows = 0
        live_index = last_index
        source = InstanceIndex(self._snapshot, self._prefix, self._read_entry)
        target = RecordIndex(self._engine, self._group_id)
        for row in source.rows(0, self._snapshot):
            live_index = min(live_index, row.entry_index)
            self.last_batch.put(*target.encode(row))
            # The new group repairs a missing entry when it is read, like any other.
            with suppress(CorruptRow, ValueError):
                if (data := source.command_of(row, self._snapshot)) is not None:
                    log.stage(self.last_batch, [self._entry(row.entry_index, bytes(data))])
                    size += len(data)
            rows += 1
            if size + rows * _ROW_BYTES >= _BATCH_BYTES:
                self._write()
                yield size
                size = rows = 0
        return live_index

    def _copy_state(self, checkpoints: CheckpointStore, head: InstanceHead) -> Iterator[int]:
        """Copies the segments of the state machine's checkpoint. The instance's head contains some
        of them, and names the others, which have a page each."""
        checkpoints.stage(self.last_batch, zip(head.names, head.segments, strict=True))
        for name in head.paged_names:
            data = self._page(segment_name(self._number, name))
            checkpoints.stage(self.last_batch, [(name, data)])
            self._write()
            yield len(data)
        self._write()

    def _entry(self, index: int, data: bytes) -> Entry:
        return Entry.create(index=index, term=self._term, kind=EntryKind.COMMAND, data=data)

    def _write(self) -> None:
        self._engine.write(self.last_batch)
        self.last_batch = self._engine.new_batch()

    def _page(self, name: bytes) -> bytes:
        group_prefix = self._prefix.removesuffix(head_name(self._number))
        key = group_prefix + name
        if (row := self._snapshot.get(key)) is None:
            raise CorruptRow(f"instance {self._number} lacks its page {name!r}")
        return unseal(row)
