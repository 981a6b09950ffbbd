"""Runs the duties of tiered storage on one node, and reports how they fare.

A periodic loop checks the partitions that this node leads. It starts the `Uploader` for those that
exceed their local retention, and has the `ObjectCollector` *sweep* the folders in which objects may
have become unused. Both act only while the cluster owns the store.

A sweep of CONTROLLER_GROUP_ID covers the folders of all deleted partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

from google.protobuf.empty_pb2 import Empty

from cluster.api import Changes, Cluster, ControllerUnavailable, PeerError, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.interfaces import CorruptRow, StorageError
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import every, retry
from node.base.counters import NodeCounters
from node.base.work.pace import paced
from node.log.tiering.agreement import NO_STORE, StoreAgreement
from node.log.tiering.collector import ObjectCollector, ObjectDeleter
from node.log.tiering.health import DamagedObjects, StoreProblems, retry_pause_s
from node.log.tiering.led import LedPartition, LocalLimits, local_limits
from node.log.tiering.ownership import NotOwner, StoreOwnership
from node.log.tiering.status import KEEPS_ALL_RECORDS, TieringStatus
from node.log.tiering.uploader import Uploader
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.topics import effective_settings
from node.store.objects.store import StoreFailed
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.offloads import first_movable
from node.store.tiering.cache import RemoteCache
from node.store.tiering.errors import NotCached, RemoteDamaged, RemoteFailure
from node.store.tiering.remote import RemoteStore
from node.store.tiering.segment import PieceRef
from quorumq.v1.admin_pb2 import NodeInfo, OwnRemoteStoreRequest, OwnRemoteStoreResponse

REPORT = peer_method("tiering.report", Empty, NodeInfo)  # It fills the fields about the store.
TAKE_OWNERSHIP = peer_method("tiering.take", OwnRemoteStoreRequest, OwnRemoteStoreResponse)
CHECK_OWNERSHIP = peer_method("tiering.check", Empty, Empty)
RECHECK_DAMAGE_S = 60.0
_FAILED_RECHECKS_MAX = 16  # in one round
_REPORTED_OBJECTS_MAX = 16
# Each of these names a background task, and the problem that the task reports.
_READING = "reading"
_OWNING = "owning"


class _Watch:
    """The last check of a partition that this node leads.

    The next check is skipped while the partition is still at `applied_index`, until the wall time
    `quiet_until_ms`. Setting `applied_index` to 0 forces a check.
    """

    __slots__ = ("applied_index", "led", "quiet_until_ms", "removed")

    def __init__(self, led: LedPartition) -> None:
        self.led = led
        self.applied_index = 0
        self.quiet_until_ms = 0.0
        self.removed: tuple[str, int] | None = None  # See `_removal_state`.


class TieringService:
    """Decides which partitions upload and which are swept. Without a `store` it only reports.

    `damaged` starts the repair of a replica, and `repair` waits for its outcome.
    """

    def __init__(
        self,
        cluster: Cluster,
        catalog: TopicCatalog,
        replicas: LocalReplicas,
        counters: NodeCounters,
        tasks: TaskGroup,
        *,
        store: RemoteStore | None,
        cache: RemoteCache,
        damaged: Callable[[LocalReplica, StorageError], None],
        repair: Callable[[LocalReplica, StorageError], Awaitable[bool]],
        interval_ms: int,
        grace_ms: int | None,
        fingerprint: str,
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._counters = counters
        self._tasks = tasks
        self._cache = cache
        self._interval_s = interval_ms / 1000
        self._duties = KeyedTasks(tasks, "tiering")
        self._agreement = StoreAgreement(cluster, catalog, store)
        self._problems = StoreProblems()
        self._damaged_objects = DamagedObjects(catalog, replicas)
        self._led: dict[int, _Watch] = {}  # by group
        self._tiered: list[_Watch] = []  # those with a local retention or with remote records
        self._refreshed_counters: tuple[int, ...] = ()  # catalog edits and elections seen so far
        self._has_store = store is not None
        cluster.calls.serve(REPORT, self._report)
        self._seen_resumptions = 0
        cluster.calls.serve(TAKE_OWNERSHIP, self._take_ownership)
        if store is not None:
            self._ownership = StoreOwnership(
                cluster, catalog, store, self._agreement, fingerprint=fingerprint, grace_ms=grace_ms
            )
            self._use_store(store, damaged, repair, grace_ms)

    def _use_store(
        self,
        store: RemoteStore,
        damaged: Callable[[LocalReplica, StorageError], None],
        repair: Callable[[LocalReplica, StorageError], Awaitable[bool]],
        grace_ms: int | None,
    ) -> None:
        cluster = self._cluster
        agreement = self._agreement
        problems = self._problems
        self._deleter = ObjectDeleter(self._replicas, store, self._ownership, problems)
        self._collector = ObjectCollector(
            cluster,
            self._catalog,
            self._deleter,
            store,
            agreement,
            self._ownership,
            problems,
            grace_ms,
            led=self._led_partition,
            damaged=damaged,
        )
        self._uploader = Uploader(
            cluster,
            store,
            agreement,
            self._ownership,
            self._deleter,
            problems,
            self._is_tiered,
            repair,
            self._interval_s,
        )
        self._cache.on_fetch = self._fetched
        self._cache.check_store = agreement.check_own
        cluster.calls.serve(CHECK_OWNERSHIP, self._check_ownership)
        cluster.on_change(self._catalog_changed)
        cluster.watch_leaders(self._leader_changed)

    def start(self) -> None:
        """Is called once the node belongs to a cluster."""
        self._tasks.start(self._run(), name="tiering")
        if self._has_store:
            self._tasks.start(self._collector.sweep(), name="sweep objects")
            self._tasks.start(self._deleter.run(), name="delete objects")

    def status(self) -> TieringStatus:
        if not self._has_store:
            if self._agreement.is_in_use:
                return TieringStatus(problem=f"offloaded records cannot be read: {NO_STORE}")
            return TieringStatus(problem=KEEPS_ALL_RECORDS if self._tiered else "")
        self._damaged_objects.pieces()  # This forgets the pieces whose records are gone.
        return TieringStatus(
            has_store=True,
            problem=self._problems.oldest,
            ownership_problem=self._ownership.refusal,
            damaged_objects=tuple(self._damaged_objects.names()),
            offloaded_objects=self._uploader.offloaded_objects,
            offloaded_bytes=self._uploader.offloaded_bytes,
            upload_failures=self._uploader.failures,
            deleted_objects=self._deleter.deleted_objects,
            reads=self._cache.requests,
            read_bytes=self._cache.fetched_bytes,
            read_failures=self._cache.failures,
            cached_bytes=self._cache.cached_bytes,
        )

    async def _report(self, _request: Empty) -> NodeInfo:
        status = self.status()
        return NodeInfo(
            has_remote_store=status.has_store,
            remote_store_problem=status.problem,
            remote_ownership_problem=status.ownership_problem,
            damaged_remote_objects=status.damaged_objects[:_REPORTED_OBJECTS_MAX],
        )

    # --- ownership -------------------------------------------------------------------------------

    async def _take_ownership(self, _request: OwnRemoteStoreRequest) -> OwnRemoteStoreResponse:
        if not self._has_store:
            raise PeerError("BAD_CONFIG", NO_STORE)
        try:
            return OwnRemoteStoreResponse(changed=await self._ownership.take())
        except (NotOwner, StoreFailed, ControllerUnavailable) as error:
            raise PeerError(
                "OPERATION_CONFLICT", f"the store has not become this cluster's: {error}"
            ) from error

    async def _check_ownership(self, _request: Empty) -> Empty:
        with suppress(NotOwner, StoreFailed, ControllerUnavailable):
            await self._ownership.require()
        return Empty()

    def _follow_ownership(self) -> None:
        """Starts any due check of the ownership. Once the cluster is the owner again, it catches
        up on the uploads and sweeps that were skipped meanwhile."""
        ownership = self._ownership
        if ownership.has_work:
            self._duties.start(_OWNING, self._maintain_ownership)
        if self._seen_resumptions != ownership.resumptions:
            self._seen_resumptions = ownership.resumptions
            self._collector.request_sweep(CONTROLLER_GROUP_ID)
            for group_id, watch in self._led.items():
                watch.applied_index = 0
                self._collector.request_sweep(group_id)

    async def _maintain_ownership(self) -> None:
        failures = 0
        while self._ownership.has_work:
            try:
                await self._ownership.maintain()
            except (StoreFailed, ControllerUnavailable) as error:
                if isinstance(error, StoreFailed):
                    self._problems.report(_OWNING, f"the store's owner is not confirmed: {error}")
                failures += 1
                await asyncio.sleep(retry_pause_s(failures))
        self._problems.clear(_OWNING)

    # --- partitions ------------------------------------------------------------------------------

    async def _run(self) -> None:
        was_in_use: bool | None = None
        async for _ in every(self._interval_s, at_once=True):
            await self._refresh_partitions()
            if not self._has_store or not self._catalog.cluster_id:  # All names begin with the id.
                continue
            if was_in_use != self._agreement.is_in_use:
                was_in_use = self._agreement.is_in_use
                self._duties.start(_READING, self._check_store)
            self._follow_ownership()
            async for watch in paced(self._tiered):
                if watch.led.is_current:
                    self._check_partition(watch)

    async def _refresh_partitions(self) -> None:
        """Rebuilds `_led` and `_tiered` after an election or a change of the catalog."""
        catalog = self._catalog
        counters = self._counters
        state = catalog.edits, counters.elections_won, counters.elections_lost
        if state == self._refreshed_counters:
            return
        self._refreshed_counters = state
        led = {}
        tiered = []
        partitions = [local for local in self._replicas.led() if local.store.can_offload]
        async for local in paced(partitions):
            if not local.store.leader_term or (limits := self._limits_of(local)) is None:
                continue
            has_local_limit = any(limits)
            if self._has_store or has_local_limit:
                watch = led[local.group_id] = self._watch_of(local)
                watch.led.limits = limits
                watch.applied_index = 0
                if has_local_limit or local.store.remote or watch.led in self._duties.running:
                    tiered.append(watch)
        self._led = led
        self._tiered = tiered

    def _limits_of(self, local: LocalReplica) -> LocalLimits | None:
        """Returns None if the topic is deleted."""
        topic = self._catalog.topic(local.topic)
        return None if topic is None else local_limits(effective_settings(self._catalog, topic))

    def _is_tiered(self, local: LocalReplica) -> bool:
        return any(self._limits_of(local) or ())

    def _watch_of(self, local: LocalReplica) -> _Watch:
        if (watch := self._led.get(local.group_id)) is not None and watch.led.is_current:
            return watch
        if self._has_store:  # A former leader may have left objects behind.
            self._collector.request_sweep(local.group_id)
        return _Watch(LedPartition(self._replicas, local))

    def _led_partition(self, group_id: int) -> LedPartition | None:
        watch = self._led.get(group_id)
        return watch.led if watch is not None and watch.led.is_current else None

    def _check_partition(self, watch: _Watch) -> None:
        """Starts a partition's upload or sweep if one is due, and notes when to check it again."""
        led = watch.led
        store = watch.led.local.store
        machine = store.machine
        now_ms = self._cluster.time.now_ms()
        if watch.applied_index == machine.applied_index and now_ms < watch.quiet_until_ms:
            return
        watch.applied_index = machine.applied_index
        watch.quiet_until_ms = 0
        if self._uploader.has_work(led):
            self._duties.start(led, self._uploader.run, led)
        with suppress(CorruptRow):  # Retention has it repaired.
            if store.remote:
                removed = _removal_state(led.local)
                if watch.removed != removed:
                    watch.removed = removed
                    self._collector.request_sweep(store.group_id)
            if led not in self._duties.running:
                watch.quiet_until_ms = _aged_at_ms(led)

    def _catalog_changed(self, changes: Changes) -> None:
        if changes.everything or any(map(self._catalog.is_group_deleted, changes.groups)):
            self._collector.request_sweep(CONTROLLER_GROUP_ID)

    def _leader_changed(self, group_id: int) -> None:
        if group_id == CONTROLLER_GROUP_ID:
            self._ownership.controller_changed()
            self._collector.request_sweep(group_id)

    # --- reads -----------------------------------------------------------------------------------

    def _fetched(self, ref: PieceRef, failure: RemoteFailure | None) -> None:
        """Receives the outcome of each of the cache's reads from the store."""
        if failure is None or isinstance(failure, RemoteDamaged):
            self._damaged_objects.note(ref, failure)
        if isinstance(failure, RemoteDamaged):
            self._duties.start("damage", self._recheck_damage)
        if failure is not None:
            self._duties.start(_READING, self._check_store)

    async def _check_store(self) -> None:
        """Reports the store until it works, even if no client tries to read any more."""

        def report(error: StoreFailed, failures: int) -> float:
            self._problems.report(_READING, f"offloaded records cannot be read: {error}")
            return retry_pause_s(failures)

        await retry(self._agreement.check_own, on=StoreFailed, pause_s=report)
        self._problems.clear(_READING)

    async def _recheck_damage(self) -> None:
        """Notices when an operator has put an object back."""
        async for _ in every(RECHECK_DAMAGE_S):
            if not (pieces := self._damaged_objects.pieces()):
                return
            failures = 0
            for ref in pieces:
                if not await self._is_readable(ref):
                    failures += 1
                if failures == _FAILED_RECHECKS_MAX:
                    break

    async def _is_readable(self, ref: PieceRef) -> bool:
        """Fetches the piece, which reports the outcome to `_fetched`."""
        try:
            self._cache.get(ref)
        except NotCached as missing:
            with suppress(NotCached):
                await missing.fetch()
            return missing.failure is None
        return True


def _removal_state(local: LocalReplica) -> tuple[str, int]:
    """Returns a value that changes whenever a segment may have lost its last record."""
    machine = local.store.machine
    first = next(local.store.remote_segments(), None)
    _, local_hole_bytes = machine.holes.above(machine.remote.end_offset)
    remote_hole_bytes = machine.holes.stored_bytes - local_hole_bytes
    first_name = first.name if first else f"below {machine.remote.end_offset}"
    return first_name, remote_hole_bytes


def _aged_at_ms(led: LedPartition) -> float:
    """Returns when the next batch to offload exceeds the local retention. Raises CorruptRow."""
    if led.awaits_more(0) and led.excess_bytes():
        return 0  # It is due already, and waits for its turn.
    age_ms = led.limits.age_ms
    first = first_movable(led.local.store) if age_ms else None
    return inf if first is None else first.append_time_ms + age_ms
