"""Assembles a node's cluster membership, its replicas and their background work.

The disk, network and clock come from a Platform: a real one in node.py, or the simulator's.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from cluster.api import (
    Bootstrap,
    CatalogMachine,
    Cluster,
    ClusterOptions,
    Platform,
)
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.interfaces import LogStore, SnapshotStore, StorageError
from cluster.pages import PageUsage
from cluster.tasks import TaskGroup
from node.base.config import default_of
from node.base.counters import NodeCounters
from node.log.compactor import KeyCompactor
from node.log.maintenance import LeaderMaintenance
from node.log.tiering.service import TieringService
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.shared.model import instance_id
from node.store.metadata.topics.model import SHARED_TOPIC
from node.store.metadata.write_gate import WriteGate
from node.store.replica.attention import Attention
from node.store.replica.clock import NodeTime
from node.store.replica.instance_budget import InstanceBudget
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.missed_trims import MissedTrims
from node.store.replica.reconciler import ReplicaReconciler
from node.store.replica.shared_store import SharedStore
from node.store.replica.store import PartitionStore
from node.store.replica.sweeper import CompactionSweeper
from node.store.replica.tiered import Tiering
from node.store.replica.time_corrector import TimeCorrector
from node.store.replica.uptime import Uptime
from node.store.shared.moves import Moves
from node.store.shared.reconciler import SharedReconcilers, wake_parked
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.raft_log import RaftLog
from node.store.storage.reclaim import Reclaimer, ReclaimOptions
from node.store.storage.tail_cache import TailBudget
from node.store.tiering.cache import RemoteCache
from node.store.tiering.errors import NotCached
from node.store.tiering.remote import RemoteStore

logger = logging.getLogger(__name__)

_HAND_OVER_S = 5.0
_TOPIC_BYTES = 400  # an estimate of the catalog's pages for one shared topic


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerOptions(ClusterOptions):
    reclaim: ReclaimOptions = field(default_factory=ReclaimOptions)
    tail_budget_bytes: int = default_of("tail_budget_bytes")
    instance_cache_bytes: int = default_of("instance_cache_bytes")
    remote_cache_bytes: int = default_of("remote_cache_bytes")
    remote_grace_ms: int | None = default_of("remote_grace_ms")
    clock_skew_ms_max: int = default_of("clock_skew_ms_max")
    retention_interval_ms: int = default_of("retention_interval_ms")


class Broker:
    """Owns the replicas of one node. The services use it through `cluster` and `router`."""

    def __init__(
        self,
        platform: Platform,
        bootstrap: Bootstrap,
        options: BrokerOptions,
        counters: NodeCounters,
        remote: RemoteStore | None = None,
        fingerprint: str = "",
    ) -> None:
        self.remote = remote
        self.me = bootstrap.me
        self.engine = platform.engine
        self.counters = counters
        self._options = options
        self.tail_budget = TailBudget(options.tail_budget_bytes)
        self.catalog = catalog = TopicCatalog()
        self.cluster = cluster = Cluster(
            platform,
            bootstrap,
            options,
            machine=CatalogMachine(catalog, CATALOG_CODEC),
            controller_storage=self._controller_storage,
        )
        self.controller = cluster.controller
        self._tasks = TaskGroup(f"broker-{cluster.node_id}", on_failure=cluster.task_failed)
        self.instance_budget = InstanceBudget(options.instance_cache_bytes, self._count_shared)
        self.remote_cache = RemoteCache(remote, self._tasks, bytes_max=options.remote_cache_bytes)
        self.reclaimer = Reclaimer(
            self.engine,
            space=cluster.space,
            logs=lambda: [local.log for local in self.replicas.all()],
            options=options.reclaim,
        )
        gate = WriteGate(cluster, catalog, self._tasks)
        self.replicas = LocalReplicas(cluster, gate=gate.check)
        self.reconciler = ReplicaReconciler(
            cluster,
            self.replicas,
            tail_budget=self.tail_budget,
            new_store=self._new_store,
            on_deleted=self.reclaimer.deleted,
            on_damage=platform.failed,
        )
        self._uptime = Uptime(cluster, self._time_went_back)
        self._corrector = TimeCorrector(
            self.replicas, cluster.time, interval_ms=options.retention_interval_ms
        )
        self.router = PartitionRouter(cluster, catalog, self.replicas, gate.settlement_holds)
        self.maintenance = LeaderMaintenance(
            self.replicas, catalog, damaged=self._repair, interval_ms=options.retention_interval_ms
        )
        self.router.instances.rests.append(self.maintenance.time_to_work_ms)
        self.router.instances.led_watchers.append(self._corrector.check)
        # These two register their own callbacks, so no reference is needed.
        SharedReconcilers(cluster, catalog, self.replicas, self.router.instances, self._tasks)
        Moves(cluster, catalog, self.replicas, self.reconciler, self._tasks)
        self.tiering = self._new_tiering(fingerprint)

    def _new_tiering(self, fingerprint: str) -> TieringService:
        return TieringService(
            self.cluster,
            self.catalog,
            self.replicas,
            self.counters,
            self._tasks,
            store=self.remote,
            cache=self.remote_cache,
            damaged=self._repair,
            repair=self.router.repair,
            grace_ms=self._options.remote_grace_ms,
            fingerprint=fingerprint,
            interval_ms=self._options.retention_interval_ms,
        )

    async def start(self) -> None:
        """Returns when this node belongs to a cluster. Its groups elect their leaders
        afterwards."""
        await self.cluster.start()
        self._tasks.start(self._run_replicas(), name="replicas")
        self._tasks.start(self.reconciler.delete_unassigned(), name="sweep")
        self._tasks.start(self.maintenance.run(), name="maintenance")
        self._tasks.start(self.reclaimer.run(), name="reclaim")
        self._tasks.start(self._uptime.run(), name="uptime")
        self._tasks.start(self._corrector.run(), name="time-corrector")
        self._tasks.start(self._hand_over_while_slow(), name="slow disk")
        self._start_compaction()
        self.tiering.start()

    async def _run_replicas(self) -> None:
        """A leader raises an old partition, which must not happen while old nodes may run."""
        await self.controller.await_served_version()
        await self.reconciler.run()

    def _start_compaction(self) -> None:
        catalog = self.catalog
        interval_ms = self._options.retention_interval_ms
        compactor = KeyCompactor(
            self.replicas,
            catalog,
            damaged=self._repair,
            has_full_disk=self.cluster.has_full_disk,
            interval_ms=interval_ms,
        )
        sweeper = CompactionSweeper(
            self.replicas, self.engine, self.counters, damaged=self._repair, interval_ms=interval_ms
        )
        self._tasks.start(compactor.run(), name="compaction")
        self._tasks.start(sweeper.run(), name="compaction-sweep")
        self._tasks.start(MissedTrims(self.cluster, self.replicas).run(), name="missed trims")

    async def hand_over_leaderships(self, *, within_s: float) -> None:
        """Transfers every leadership that another node can take, for at most `within_s`."""
        self.counters.leaders_handed_over += await self.cluster.hand_over_leaderships(
            within_s=within_s
        )

    async def _hand_over_while_slow(self) -> None:
        """Repeats the transfers, because a node that avoids leadership can still be elected."""
        while await self.cluster.disk.slow.wait():
            await self.hand_over_leaderships(within_s=_HAND_OVER_S)
            await asyncio.sleep(_HAND_OVER_S)

    async def stop(self, *, grace_s: float) -> None:
        """Transfers leaderships for at most `grace_s`, and ends all tasks. The engine stays
        open."""
        self.cluster.start_draining()
        await self.hand_over_leaderships(within_s=grace_s)
        await self._tasks.cancel_and_wait()
        await self.cluster.stop()
        self.router.instances.close()

    def _time_went_back(self) -> None:
        self._tasks.start(wake_parked(self.cluster, self.catalog), name="wake parked")

    def _repair(self, local: LocalReplica, error: StorageError) -> None:
        if not isinstance(error, NotCached):
            logger.warning("group %d: %s", local.group_id, error)
        self._tasks.start(self.router.repair(local, error), name=f"repair-{local.group_id}")

    def _controller_storage(self) -> tuple[LogStore, SnapshotStore]:
        log = RaftLog(self.engine, CONTROLLER_GROUP_ID, self.tail_budget)
        failed = self.cluster.platform.failed
        usage = PageUsage(lambda: self.catalog.shared.counters.topics * _TOPIC_BYTES)
        checkpoints = CheckpointStore(self.engine, CONTROLLER_GROUP_ID, failed, usage)
        self.catalog.pages.attach(checkpoints)
        self.reclaimer.follow_pages(CONTROLLER_GROUP_ID, usage)
        return log, checkpoints

    def _count_shared(self) -> int:
        """Returns the number of shared groups that have a replica here."""
        pool = self.catalog.topic_by_name(SHARED_TOPIC)
        group_ids = pool.group_ids if pool is not None else ()
        return sum(self.replicas.get(group_id) is not None for group_id in group_ids)

    def _new_store(
        self, row: CatalogGroup, log: RaftLog, checkpoints: CheckpointStore, attention: Attention
    ) -> PartitionStore:
        topic = self.catalog.topic(row.owner)
        tiering = Tiering(self.engine, checkpoints, self.remote_cache)
        new_store: Callable[..., PartitionStore] = partial(PartitionStore, tiering=tiering)
        if topic is not None and topic.name == SHARED_TOPIC:
            id_of = partial(instance_id, slot=row.partition)
            budget = self.instance_budget
            new_store = partial(SharedStore, checkpoints=checkpoints, id_of=id_of, budget=budget)
            self.reclaimer.follow_pages(row.group_id, checkpoints.usage)
        return new_store(
            group_id=row.group_id,
            machine_version=row.machine_version,
            attention=attention,
            is_only_partition=topic is not None and topic.partitions == 1,
            reader=self.engine,
            log=log,
            time=NodeTime(
                clock=self.cluster.running_clock,
                offset_ms=self.cluster.time.offset_ms,
                unconfirmed_ms=lambda: self.cluster.time.unconfirmed_ms,
                ignored_jump=lambda: self.cluster.time.ignored,
                uptime_since_ms=self._uptime.since_ms,
                request_correction=self._corrector.request,
                skew_ms_max=self._options.clock_skew_ms_max,
            ),
            counters=self.counters,
        )
