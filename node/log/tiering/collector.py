"""Deletes the objects that no partition uses or will ever use.

A *sweep* lists a partition's folder and compares it with the descriptors, so it finds what
retention has removed and what failed uploads have left, whichever node was down at the time. The
leader of a partition sweeps its folder, and the leader of the controller those of deleted ones.
A *descriptor* is a partition's replicated record of an object that it uses.

An unused object first gets a *tombstone*, an empty file whose name has the time. The grace period
therefore outlasts restarts and elections. Only the owner of the store sweeps.

Only events and the ends of grace periods cause sweeps. The last event is followed by a second
sweep, because the store may complete a put long after its caller has given up.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NamedTuple, NoReturn

from cluster.api import Cluster, ControllerUnavailable, NotLeader
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.interfaces import CorruptRow, StorageError
from node.base.background.timing import wait_at_most
from node.base.rpc.call import HOLD_S
from node.base.rpc.fan_out import for_each
from node.base.work.pace import in_turns
from node.base.work.steps import Steps
from node.log.tiering import names
from node.log.tiering.agreement import StoreAgreement
from node.log.tiering.health import StoreProblems, retry_pause_s
from node.log.tiering.led import LedPartition
from node.log.tiering.ownership import NotOwner, StoreOwnership
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import FIRST_INSTANCE_ID
from node.store.objects.store import StoredFile, StoreFailed
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.tiering.remote import RemoteStore

SWEEP_DELAY_S = 2.0  # It lets one listing of the folders serve many events.
SWEEP_PAUSE_S = 15.0  # between two sweeps of a partition
GRACE_S = 20.0  # Replicas that have yet to apply a trim may read its objects for this long.
LATE_S = 900.0  # A put that its caller gave up is assumed to complete within this time.
DEFAULT_GRACE_MS = 86_400_000
_PAUSE_PER_OBJECT_S = 0.01  # Listing a large folder is expensive.
_DELETIONS_MAX = 10_000  # More are left to a later sweep.
_DELETES_AT_ONCE = 3
_DELETES_PER_ROUND = 48
_TOMBSTONES_AT_ONCE = 2  # They share their threads with the uploads.
_TOMBSTONES_PER_SWEEP = 2_000
_CLOCK_ERROR_MS = 3_600_000
_NAMES_PER_STEP = 500
_DESCRIPTORS_PER_STEP = 25
_ABANDONED = -1  # No state of the cluster refers to such an upload, so it needs no ownership.
_SALVAGED_TOPICS = "default/salvaged-"
_LISTING = "listing"
_DELETING = "deleting"


class _Deletion(NamedTuple):
    at: float  # loop time
    name: str
    epoch: int  # of the owner that found it unused, or _ABANDONED


@dataclass(slots=True)
class _Disposal:
    """Tells what to do with the unused objects of a folder."""

    expired: list[str] = field(default_factory=list)  # objects and tombstones to delete
    unmarked: list[str] = field(default_factory=list)  # objects that still need a tombstone
    wait_ms: float = inf  # until the next grace period ends


@dataclass(eq=False)
class ObjectCollector:
    """Sweeps folders for one node. CONTROLLER_GROUP_ID stands for all deleted partitions.

    `led` returns a partition that this node leads, and `damaged` starts a repair.
    """

    cluster: Cluster
    catalog: TopicCatalog
    deleter: ObjectDeleter
    store: RemoteStore
    agreement: StoreAgreement
    ownership: StoreOwnership
    problems: StoreProblems
    grace_ms: int | None  # None selects the default grace period.
    led: Callable[[int], LedPartition | None]
    damaged: Callable[[LocalReplica, StorageError], None]

    def __post_init__(self) -> None:
        self._grace_period_ms = DEFAULT_GRACE_MS if self.grace_ms is None else self.grace_ms
        # These have loop times by group.
        self._due: dict[int, float] = {}  # the sweep after an event
        self._late_sweep_at: dict[int, float] = {}  # the second sweep, for late puts
        self._grace_ends_at: dict[int, float] = {}  # the sweep at the end of a grace period
        self._kept_until: dict[int, float] = {}  # Deleted groups need no listing before then.
        self._paused_until: dict[int, float] = {}  # the earliest next sweep
        self._has_sweeps = asyncio.Event()

    def request_sweep(self, group_id: int) -> None:
        now = _now()
        at = max(now + SWEEP_DELAY_S, self._paused_until.get(group_id, 0.0))
        self._due.setdefault(group_id, at)
        self._late_sweep_at[group_id] = at + LATE_S
        self._has_sweeps.set()

    async def sweep(self) -> NoReturn:
        failures = 0
        while True:
            self._has_sweeps.clear()
            timers = self._due, self._late_sweep_at, self._grace_ends_at
            first = min(min(times.values(), default=inf) for times in timers)
            if first > _now():
                await _wait(self._has_sweeps, first)
                await asyncio.sleep(SWEEP_DELAY_S / 2)
                continue
            due = self._take_due()
            try:
                await self._sweep_all(due)
            except NotOwner:  # Everything is swept again when that changes.
                self.problems.clear(_LISTING)
            except (StoreFailed, ControllerUnavailable) as error:
                if isinstance(error, StoreFailed):
                    self.problems.report(_LISTING, f"unused objects cannot be collected: {error}")
                self._due.update(dict.fromkeys(due, 0.0))
                failures += 1
                await asyncio.sleep(retry_pause_s(failures))
            else:
                failures = 0
                self.problems.clear(_LISTING)

    def _take_due(self) -> dict[int, None]:
        now = _now()
        due = dict[int, None]()
        for times in (self._due, self._late_sweep_at, self._grace_ends_at):
            for group_id in [group_id for group_id, at in times.items() if at <= now]:
                del times[group_id]
                due[group_id] = None
        self._paused_until = {group: at for group, at in self._paused_until.items() if at > now}
        self._kept_until = {group: at for group, at in self._kept_until.items() if at > now}
        return due

    async def _sweep_all(self, due: dict[int, None]) -> None:
        """Sweeps the due groups that this node leads. It removes each swept partition from `due`,
        so that the caller retries only the rest after a failure."""
        leader = self.cluster.leader_of(CONTROLLER_GROUP_ID)
        if leader is None or leader[0] != self.cluster.node_id:
            due.pop(CONTROLLER_GROUP_ID, None)
        if CONTROLLER_GROUP_ID not in due and not any(map(self.led, due)):
            return
        if not self.catalog.cluster_id:
            await self.cluster.controller.refresh()
        await self.agreement.check_own()  # The wrong store would look clean.
        listed = await self.store.folders(names.cluster_folder(self.catalog.cluster_id))
        folders: dict[int, str] = {}
        for folder in listed:
            if group := names.group_of(folder):
                folders[group] = folder
        if folders:
            await self.ownership.require()
        for group_id in [group for group in due if group != CONTROLLER_GROUP_ID]:
            if group_id in folders and (led := self.led(group_id)):
                await self._sweep_partition(led, folders[group_id])
            del due[group_id]
        if due:  # Only CONTROLLER_GROUP_ID can be left.
            await self._sweep_deleted(folders)

    async def _sweep_partition(self, led: LedPartition, folder: str) -> None:
        group_id = led.local.group_id
        files = await self.store.files(folder)
        pause_s = max(SWEEP_PAUSE_S, len(files) * _PAUSE_PER_OBJECT_S)
        self._paused_until[group_id] = _now() + pause_s
        try:
            unused, foreign = await in_turns(unused_objects(led, files))
            if foreign:
                async with asyncio.timeout(HOLD_S):
                    await led.local.group.read_index()
                led.require_current()  # So no later term had begun at the time of the listing.
                await self.ownership.require_no_later({name: files[name] for name in foreign})
            expires_at = await self._dispose(
                group_id, files, unused + foreign, self._grace_period_ms
            )
            if expires_at < inf:
                self._grace_ends_at[group_id] = max(expires_at, _now() + pause_s)
        except NotLeader:
            pass  # The next leader sweeps.
        except TimeoutError:
            self.request_sweep(group_id)
        except CorruptRow as error:
            self.damaged(led.local, error)
            self.request_sweep(group_id)

    async def _sweep_deleted(self, folders: dict[int, str]) -> None:
        """Sweeps the folders of deleted partitions. It asks the controller after each listing,
        since a salvage can lower the next group id."""
        catalog = self.catalog
        for group_id, folder in folders.items():
            if catalog.group(group_id) is not None or group_id in self._kept_until:
                continue
            files = await self.store.files(folder)
            await self.cluster.controller.refresh()
            if catalog.group(group_id) is not None or self._may_be_salvaged(group_id):
                continue
            unused = {name: file for name, file in files.items() if names.upload_of(name)}
            if not catalog.is_group_deleted(group_id):
                await self.ownership.require_no_later(unused)
            expires_at = await self._dispose_deleted(files, unused)
            if expires_at < inf:
                self._kept_until[group_id] = expires_at
        if self._kept_until:
            self._grace_ends_at[CONTROLLER_GROUP_ID] = min(self._kept_until.values())

    def _may_be_salvaged(self, group_id: int) -> bool:
        """Returns whether the group may be missing only because a salvage rebuilt the catalog,
        which loses the groups of other nodes and renumbers the partitions that were once shared."""
        topics = (one for one in self.catalog.topics() if one.name.startswith(_SALVAGED_TOPICS))
        newest = max((topic.group_ids[0] for topic in topics), default=0)
        return newest > 0 and not newest < group_id < FIRST_INSTANCE_ID

    async def _dispose_deleted(
        self, files: dict[str, StoredFile], unused: dict[str, StoredFile]
    ) -> float:
        """Disposes of a deleted partition's objects, and returns when to sweep it again.

        By default, a deleted partition stays no longer than its oldest object had existed. Its
        objects then go together, since deleting the oldest would shorten the time of the rest."""
        dispose = partial(self._dispose, CONTROLLER_GROUP_ID, files, unused)
        if not (self.grace_ms is None and unused):
            return await dispose(self._grace_period_ms)
        end_ms = await in_turns(_default_grace_end_ms(files, unused, self.ownership.epoch))
        time = self.cluster.time
        if end_ms is None or end_ms > time.now_ms() + self._grace_period_ms + _CLOCK_ERROR_MS:
            # A tombstone is missing or from a wrong clock. Correct that, and look again soon.
            await dispose(self._grace_period_ms)
            return _now() + SWEEP_DELAY_S
        if end_ms <= time.confirmed_ms():
            return await dispose(0)
        return _now() + time.real_wait_ms(end_ms - time.confirmed_ms()) / 1000

    async def _dispose(
        self, group_id: int, files: Iterable[str], unused: Iterable[str], grace_ms: int
    ) -> float:
        """Starts and ends grace periods. Returns when the folder needs its next sweep."""
        epoch = self.ownership.epoch
        time = self.cluster.time
        cutoff_ms = time.confirmed_ms() - grace_ms
        plan = await in_turns(
            _plan_disposal(files, unused, epoch, now_ms=time.now_ms(), cutoff_ms=cutoff_ms)
        )
        if not grace_ms:
            plan.expired += plan.unmarked
            plan.unmarked = []
        elif plan.unmarked:
            plan.wait_ms = min(plan.wait_ms, grace_ms)
        is_complete = self._schedule_expired(group_id, plan.expired, epoch)

        async def mark(name: str) -> None:
            await self.ownership.require_recent()
            tombstone = names.Tombstone(name, epoch, time.now_ms())
            await self.store.put(names.tombstone_name(tombstone), b"")
            self.ownership.note_change()

        await for_each(plan.unmarked[:_TOMBSTONES_PER_SWEEP], mark, _TOMBSTONES_AT_ONCE)
        if not is_complete or len(plan.unmarked) > _TOMBSTONES_PER_SWEEP:
            return _now() + SWEEP_PAUSE_S
        return _now() + time.real_wait_ms(plan.wait_ms) / 1000

    def _schedule_expired(self, group_id: int, expired: Iterable[str], epoch: int) -> bool:
        """Passes the objects to the deleter, and returns whether it had room for all."""
        for name in expired:
            if self.deleter.is_full:
                self._paused_until[group_id] = _now() + GRACE_S + SWEEP_PAUSE_S
                return False
            self.deleter.schedule(name, GRACE_S, epoch)
        return True


@dataclass(eq=False)
class ObjectDeleter:
    """Deletes objects after a delay, and retries until the store has done so."""

    replicas: LocalReplicas
    store: RemoteStore
    ownership: StoreOwnership
    problems: StoreProblems

    def __post_init__(self) -> None:
        self.deleted_objects = 0
        self._deletions: list[_Deletion] = []  # a heap
        self._scheduled_names: set[tuple[str, int]] = set()  # each with its epoch
        self._has_deletions = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return len(self._scheduled_names) >= _DELETIONS_MAX

    def abandon(self, name: str) -> None:
        """Deletes an object that was never proposed or was refused, even if it arrives late."""
        self.schedule(name, SWEEP_DELAY_S, _ABANDONED)
        heapq.heappush(self._deletions, _Deletion(_now() + LATE_S, name, _ABANDONED))

    def schedule(self, name: str, delay_s: float, epoch: int) -> None:
        if (name, epoch) not in self._scheduled_names:
            self._scheduled_names.add((name, epoch))
            heapq.heappush(self._deletions, _Deletion(_now() + delay_s, name, epoch))
        self._has_deletions.set()

    async def run(self) -> NoReturn:
        """An object never comes into use again, so this goes on after a change of leaders."""
        failures = 0
        while True:
            self._has_deletions.clear()
            due: list[_Deletion] = []
            while (
                self._deletions
                and self._deletions[0].at <= _now()
                and len(due) < _DELETES_PER_ROUND
            ):
                due.append(heapq.heappop(self._deletions))
            if not due:
                await _wait(self._has_deletions, self._deletions[0].at if self._deletions else inf)
                continue
            self._scheduled_names.difference_update(
                (deletion.name, deletion.epoch) for deletion in due
            )
            errors: list[Exception] = []
            try:
                due = await self._permitted(due)
            except (StoreFailed, ControllerUnavailable) as error:
                errors.append(error)
            await for_each(due, partial(self._delete, errors), _DELETES_AT_ONCE)
            if errors:
                self.problems.report(_DELETING, f"unused objects cannot be deleted: {errors[0]}")
                failures += 1
                await asyncio.sleep(retry_pause_s(failures))
            else:
                failures = 0
                self.problems.clear(_DELETING)

    async def _permitted(self, due: list[_Deletion]) -> list[_Deletion]:
        """Leaves out what was found under an ownership that has ended since."""
        epochs = [_ABANDONED]
        if any(deletion.epoch != _ABANDONED for deletion in due):
            with suppress(NotOwner):
                await self.ownership.require()
                epochs.append(self.ownership.epoch)
        return [deletion for deletion in due if deletion.epoch in epochs]

    async def _delete(self, errors: list[Exception], deletion: _Deletion) -> None:
        """Deletes an object or schedules it again. The deletions of a round share `errors`, so
        that the rest are postponed once one has failed."""
        _, name, epoch = deletion
        local = self.replicas.get(names.group_of(name) or 0)
        if local is not None and local.store.remote is not None and local.store.remote.held:
            # The capture of a backup or a mirror may still read it.
            self.schedule(name, GRACE_S, epoch)
            return
        if not errors:
            try:
                await self.store.delete(name)
            except StoreFailed as error:
                errors.append(error)
            else:
                if names.upload_of(name):
                    self.deleted_objects += 1
                return
        self.schedule(name, 0.0, epoch)


def _plan_disposal(
    files: Iterable[str], unused: Iterable[str], epoch: int, *, now_ms: int, cutoff_ms: int
) -> Steps[_Disposal]:
    """Sorts the unused objects by whether they have a tombstone, and whether it is past the cutoff.

    A former owner's tombstone does not count, since this owner may have needed the object.
    """
    plan = _Disposal()
    unmarked = dict.fromkeys(unused)
    for count, name in enumerate(files, 1):
        if count % _NAMES_PER_STEP == 0:
            yield
        if (tombstone := names.tombstone_of(name)) is None:
            continue
        left_ms = tombstone.since_ms - cutoff_ms
        is_from_wrong_clock = tombstone.since_ms > now_ms + _CLOCK_ERROR_MS
        if tombstone.epoch != epoch or tombstone.target not in unmarked or is_from_wrong_clock:
            plan.expired.append(name)
            continue
        del unmarked[tombstone.target]
        if left_ms > 0:
            plan.wait_ms = min(plan.wait_ms, left_ms)
        else:
            plan.expired += [tombstone.target, name]
    plan.unmarked = list(unmarked)
    return plan


def _default_grace_end_ms(
    files: dict[str, StoredFile], unused: dict[str, StoredFile], epoch: int
) -> Steps[float | None]:
    """Returns None while an object lacks its tombstone. Ages follow the store's clock alone."""
    oldest_at_s = min(file.modified_at_s for file in unused.values())
    ends_ms: dict[str, float] = {}
    for count, (name, file) in enumerate(files.items(), 1):
        tombstone = names.tombstone_of(name)
        if tombstone and tombstone.epoch == epoch and tombstone.target in unused:
            age_ms = 1000 * max(0.0, file.modified_at_s - oldest_at_s)
            ends_ms[tombstone.target] = tombstone.since_ms + min(age_ms, DEFAULT_GRACE_MS)
        if count % _NAMES_PER_STEP == 0:
            yield
    return max(ends_ms.values()) if len(ends_ms) == len(unused) else None


def unused_objects(led: LedPartition, files: Collection[str]) -> Steps[tuple[list[str], list[str]]]:
    """Returns the objects that the partition will never use. Raises NotLeader or CorruptRow.

    The answer is right even if this node has been deposed long ago, because it depends on committed
    state alone. An Offload of an earlier term has been applied here or can never commit, and one
    that ends at or below the boundary is refused.

    The second list has the objects without a descriptor that name a later term, or records beyond
    the end of the partition. They belong to a later leader, or to another state of the cluster.
    """
    led.require_current()
    store = led.local.store
    boundary = store.machine.local_offset
    used = set[str]()
    unused = list[str]()
    foreign = list[str]()
    for count, segment in enumerate(store.remote_segments(), 1):
        used.add(segment.name)
        if count % _DESCRIPTORS_PER_STEP == 0:
            yield
            led.require_current()  # A deleted replica would seem to have no more descriptors.
    for count, name in enumerate(files, 1):
        if name not in used and (upload := names.upload_of(name)):
            is_decided = upload.term == led.term and upload.next_offset <= boundary
            if upload.term > led.term or upload.next_offset > store.machine.next_offset:
                foreign.append(name)
            elif is_decided or upload.term < led.term:
                unused.append(name)
        if count % _NAMES_PER_STEP == 0:
            yield
    return unused, foreign


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _wait(event: asyncio.Event, until: float) -> None:
    """Timers may fire slightly early, so it waits a little longer."""
    await wait_at_most(None if until == inf else until - _now() + 0.001, event.wait())
