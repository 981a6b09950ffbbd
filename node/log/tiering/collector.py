"""Deletes the objects that no partition uses or will ever use.

A *sweep* lists a partition's folder and compares it with the descriptors, so it finds what
retention has removed and what failed uploads have left, whichever node was down at the time. The
leader of a partition sweeps its folder, and the leader of the controller those of deleted ones.

Only events cause sweeps, so an idle cluster sends no requests. The last event is followed by a
second sweep, because the store may complete a put long after its caller has given up.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable
from functools import partial
from math import inf
from typing import NamedTuple, NoReturn

from cluster.api import Cluster, ControllerUnavailable, NotLeader
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.interfaces import CorruptRow, StorageError
from node.base.background.timing import wait_at_most
from node.base.rpc.call import HOLD_S
from node.base.rpc.fan_out import for_each
from node.base.work.steps import STEP_US, Steps, in_turns
from node.log.tiering import names
from node.log.tiering.agreement import StoreAgreement
from node.log.tiering.health import StoreProblems, retry_pause_s
from node.log.tiering.led import LedPartition
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import FIRST_INSTANCE_ID
from node.store.objects.store import StoreFailed
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.tiering.remote import RemoteStore

SWEEP_DELAY_S = 2.0  # It lets one listing of the folders serve many events.
SWEEP_PAUSE_S = 15.0  # between two sweeps of a partition
GRACE_S = 20.0  # Replicas that have yet to apply a trim may read its objects for so long.
LATE_S = 900.0
_PAUSE_PER_OBJECT_S = 0.01  # Listing a large folder is expensive.
_DOOMED_MAX = 10_000  # More are left to a later sweep.
_DELETES_AT_ONCE, _DELETES_PER_ROUND = 3, 48
_NAMES_PER_STEP, _DESCRIPTORS_PER_STEP = 500, 25
_SALVAGED_TOPICS = "default/salvaged-"
_LISTING, _DELETING = "listing", "deleting"


class _Doomed(NamedTuple):
    at: float  # loop time
    name: str


class ObjectCollector:
    """Sweeps and deletes for one node. CONTROLLER_GROUP_ID stands for all deleted partitions.

    `led` returns a partition that this node leads, and `damaged` starts a repair.
    """

    def __init__(
        self,
        cluster: Cluster,
        catalog: TopicCatalog,
        replicas: LocalReplicas,
        store: RemoteStore,
        agreement: StoreAgreement,
        problems: StoreProblems,
        *,
        led: Callable[[int], LedPartition | None],
        damaged: Callable[[LocalReplica, StorageError], None],
    ) -> None:
        self.deleted_objects = 0
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._store = store
        self._agreement = agreement
        self._problems = problems
        self._led = led
        self._damaged = damaged
        # These have loop times by group.
        self._due: dict[int, float] = {}
        self._due_again: dict[int, float] = {}
        self._paused_until: dict[int, float] = {}
        self._doomed: list[_Doomed] = []  # a heap
        self._doomed_names: set[str] = set()
        self._has_sweeps, self._has_doomed = asyncio.Event(), asyncio.Event()

    def request_sweep(self, group_id: int) -> None:
        now = _now()
        at = max(now + SWEEP_DELAY_S, self._paused_until.get(group_id, 0.0))
        self._due.setdefault(group_id, at)
        self._due_again[group_id] = at + LATE_S
        self._has_sweeps.set()

    def abandon(self, name: str) -> None:
        """Deletes an object that was never proposed or was refused, even if it arrives late."""
        self._doom(name, SWEEP_DELAY_S)
        heapq.heappush(self._doomed, _Doomed(_now() + LATE_S, name))

    # --- finding unused objects ------------------------------------------------------------------

    async def sweep(self) -> NoReturn:
        failures = 0
        while True:
            self._has_sweeps.clear()
            first = min((*self._due.values(), *self._due_again.values()), default=inf)
            if first > _now():
                await _wait(self._has_sweeps, first)
                await asyncio.sleep(SWEEP_DELAY_S / 2)
                continue
            due = self._take_due()
            try:
                await self._sweep_all(due)
            except (StoreFailed, ControllerUnavailable) as error:
                if isinstance(error, StoreFailed):
                    self._problems.report(_LISTING, f"unused objects cannot be listed: {error}")
                self._due.update(dict.fromkeys(due, 0.0))
                await asyncio.sleep(retry_pause_s(failures := failures + 1))
            else:
                failures = 0
                self._problems.clear(_LISTING)

    def _take_due(self) -> dict[int, None]:
        now, due = _now(), dict[int, None]()
        for times in (self._due, self._due_again):
            for group_id in [group_id for group_id, at in times.items() if at <= now]:
                del times[group_id]
                due[group_id] = None
        self._paused_until = {one: at for one, at in self._paused_until.items() if at > now}
        return due

    async def _sweep_all(self, due: dict[int, None]) -> None:
        """Removes each group from `due` once it is done."""
        leader = self._cluster.leader_of(CONTROLLER_GROUP_ID)
        if leader is None or leader[0] != self._cluster.node_id:
            due.pop(CONTROLLER_GROUP_ID, None)
        if CONTROLLER_GROUP_ID not in due and not any(map(self._led, due)):
            return
        await self._agreement.check_own()  # The wrong store would look clean.
        listed = await self._store.folders(names.cluster_folder(self._catalog.cluster_id))
        folders = {one: folder for folder in listed if (one := names.group_of(folder))}
        for group_id in [one for one in due if one != CONTROLLER_GROUP_ID]:
            if group_id in folders and (led := self._led(group_id)):
                await self._sweep_partition(led, folders[group_id])
            del due[group_id]
        if due and any(map(self._catalog.is_group_deleted, folders)):
            await self._sweep_deleted(folders)

    async def _sweep_partition(self, led: LedPartition, folder: str) -> None:
        group_id, files = led.local.group_id, await self._store.files(folder)
        pause_s = max(SWEEP_PAUSE_S, len(files) * _PAUSE_PER_OBJECT_S)
        self._paused_until[group_id] = _now() + pause_s
        try:
            unused, foreign = await in_turns(unused_objects(led, files))
            self._doom_found(group_id, unused)
            if foreign:
                async with asyncio.timeout(HOLD_S):
                    await led.local.group.read_index()
                led.require_current()  # So no later term had begun at the time of the listing.
                self._doom_found(group_id, foreign)
        except NotLeader:
            pass  # The next leader sweeps.
        except TimeoutError:
            self.request_sweep(group_id)
        except CorruptRow as error:
            self._damaged(led.local, error)
            self.request_sweep(group_id)

    async def _sweep_deleted(self, folders: dict[int, str]) -> None:
        """Asks the controller after each listing, since a salvage can lower the next group id."""
        for group_id in filter(self._catalog.is_group_deleted, folders):
            files = await self._store.files(folders[group_id])
            await self._cluster.controller.refresh()
            if self._catalog.is_group_deleted(group_id) and not self._may_be_salvaged(group_id):
                self._doom_found(CONTROLLER_GROUP_ID, filter(names.upload_of, files))

    def _may_be_salvaged(self, group_id: int) -> bool:
        """A catalog that a salvage has rebuilt lacks the groups of other nodes, and has given new
        ids to the partitions that were once shared."""
        topics = (one for one in self._catalog.topics() if one.name.startswith(_SALVAGED_TOPICS))
        newest = max((topic.group_ids[0] for topic in topics), default=0)
        return newest > 0 and not newest < group_id < FIRST_INSTANCE_ID

    def _doom_found(self, group_id: int, unused: Iterable[str]) -> None:
        for name in unused:
            if len(self._doomed_names) >= _DOOMED_MAX:
                self._paused_until[group_id] = _now() + GRACE_S + SWEEP_PAUSE_S
                self.request_sweep(group_id)
                return
            self._doom(name, GRACE_S)

    # --- deleting them ---------------------------------------------------------------------------

    def _doom(self, name: str, delay_s: float) -> None:
        if name not in self._doomed_names:
            self._doomed_names.add(name)
            heapq.heappush(self._doomed, _Doomed(_now() + delay_s, name))
        self._has_doomed.set()

    async def delete(self) -> NoReturn:
        """An object never comes into use again, so this goes on after a change of leaders."""
        failures = 0
        while True:
            self._has_doomed.clear()
            due: list[str] = []
            while self._doomed and self._doomed[0].at <= _now() and len(due) < _DELETES_PER_ROUND:
                due.append(heapq.heappop(self._doomed).name)
            if not due:
                await _wait(self._has_doomed, self._doomed[0].at if self._doomed else inf)
                continue
            errors: list[StoreFailed] = []
            await for_each(due, partial(self._delete, errors), _DELETES_AT_ONCE)
            if errors:
                self._problems.report(_DELETING, f"unused objects cannot be deleted: {errors[0]}")
                await asyncio.sleep(retry_pause_s(failures := failures + 1))
            else:
                failures = 0
                self._problems.clear(_DELETING)

    async def _delete(self, errors: list[StoreFailed], name: str) -> None:
        self._doomed_names.discard(name)
        local = self._replicas.get(names.group_of(name) or 0)
        if local is not None and local.store.remote is not None and local.store.remote.held:
            # The capture of a backup or a mirror may still read it.
            self._doom(name, GRACE_S)
            return
        if not errors:
            try:
                await self._store.delete(name)
            except StoreFailed as error:
                errors.append(error)
            else:
                self.deleted_objects += 1
                return
        self._doom(name, 0.0)


def unused_objects(led: LedPartition, files: Collection[str]) -> Steps[tuple[list[str], list[str]]]:
    """Returns the objects that the partition will never use. Raises NotLeader or CorruptRow.

    The answer is right even if this node has been deposed long ago, because it depends on committed
    state alone. An Offload of an earlier term has been applied here or can never commit, and one
    that ends at or below the boundary is refused.

    The second list has the objects that name a later term and have no descriptor. They belong to a
    later leader, or else to a log that a salvage or a forced recovery has abandoned.
    """
    led.require_current()
    store = led.local.store
    boundary, used = store.machine.local_offset, set[str]()
    unused, foreign = list[str](), list[str]()
    for count, segment in enumerate(store.remote_segments(), 1):
        used.add(segment.name)
        if count % _DESCRIPTORS_PER_STEP == 0:
            yield STEP_US
            led.require_current()  # A deleted replica would seem to have no more descriptors.
    for count, name in enumerate(files, 1):
        if name not in used and (upload := names.upload_of(name)):
            is_decided = upload.term == led.term and upload.next_offset <= boundary
            if is_decided or upload.term < led.term:
                unused.append(name)
            elif upload.term > led.term:
                foreign.append(name)
        if count % _NAMES_PER_STEP == 0:
            yield STEP_US
    return unused, foreign


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _wait(event: asyncio.Event, until: float) -> None:
    """Timers may fire slightly early, so it waits a little longer."""
    await wait_at_most(None if until == inf else until - _now() + 0.001, event.wait())
