"""Makes the leader of a shared group act for the instances that no client is using.

An instance is *awake* while it may have work, *parked* while it waits on disk for its due time, and
*sealed* while it moves to a group of its own. It is *held* while this node's services use it. A
*notice* is a page of the catalog that names a changed topic.

In each round, the reconciler handles the notices, opens new instances, parks those that have been
unloaded, seals those that are moving, and loads those that are awake or due. All of that follows
from replicated state, so a new leader simply continues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from cluster.api import (
    OF_ONE_GROUP,
    Changes,
    Cluster,
    ControllerUnavailable,
    ProposalLost,
    ProposalOutcomeUnknown,
    RaftRefused,
)
from cluster.interfaces import CorruptRow, StorageError
from cluster.tasks import TaskGroup, TaskGroupClosing, shielded
from node.base.background.timing import SLOW_RETRY_S, retry, wait_at_most
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.instances import Instances
from node.store.metadata.read_only import id_in
from node.store.metadata.shared.commands import BeginMove, ForgetNotices
from node.store.metadata.shared.model import slot_of_instance
from node.store.metadata.shared.moving import refuse_move, staying_voters
from node.store.metadata.sweeps.model import WakeAll
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica.instance import head_name
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.progress import read_progress
from node.store.replica.shared_entries import encode_changes
from node.store.replica.shared_store import ParkedChange, SharedStore
from node.store.shared.openings import InstanceOpener
from node.store.shared.restored import time_to_work_ms
from node.v1.shared_pb2 import InstanceChanges, InstanceSize

_PAUSE_S = 0.1  # Changes that arrive within it share an entry.
_WAIT_S_MAX = 60.0  # The clock may jump meanwhile.
_CONTROLLER_TIMEOUT_MS = 1_000
_CHANGES_PER_ENTRY = 128  # of each kind
_FORGOTTEN_PER_ENTRY = 32  # Each takes a seek.
_LOADS_PER_ROUND = 32
_TO_LOAD_MAX = 1_024  # Further notices wait on disk.
# A group has at most this many instances loaded for their own sake, within the last _SETTLE_S.
_UNSETTLED_MAX = 64
_SETTLE_S = 10.0
_SAME_DUE_MS = 1_000  # A due time that moves by no more than this is not logged again.
FORGET_NOTICES_MIN = 128  # Handled notices are deleted from the catalog once there are this many.
_NEVER = 1 << 63, 0  # sorts after every (due time, instance)


class SharedReconcilers:
    """Runs a reconciler for each shared group that this node leads."""

    def __init__(
        self,
        cluster: Cluster,
        catalog: TopicCatalog,
        replicas: LocalReplicas,
        instances: Instances,
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._instances = instances
        self._tasks = tasks
        self._reconcilers: dict[int, _Reconciler] = {}  # by group
        instances.open = InstanceOpener(catalog, instances).open
        instances.on_parked = self._park
        cluster.watch_leaders(self._leader_changed)
        cluster.on_change(self._catalog_changed)

    def _leader_changed(self, group_id: int) -> None:
        reconciler = self._reconcilers.get(group_id)
        host = self._replicas.get(group_id)
        if reconciler is not None and not reconciler.leads:
            self._reconcilers.pop(group_id).woken.set()
        is_led = host and isinstance(host.store, SharedStore) and host.store.leader_term
        if host and is_led and group_id not in self._reconcilers:
            reconciler = _Reconciler(self._cluster, self._catalog, self._instances, host)
            with suppress(TaskGroupClosing):
                self._tasks.start(reconciler.run(), name=f"reconciler-{group_id}")
                self._reconcilers[group_id] = reconciler

    def _catalog_changed(self, _changes: Changes) -> None:
        for reconciler in self._reconcilers.values():
            if reconciler.has_notices:
                reconciler.woken.set()
                asyncio.get_running_loop().call_soon(reconciler.open_new)

    def _park(self, group_id: int, number: int, due_at_ms: int) -> None:
        if (reconciler := self._reconcilers.get(group_id)) is not None:
            reconciler.park(number, due_at_ms)


class _Reconciler:
    """The reconciler of one group for one term of leadership. Instances go by topic number.

    A due time of 0 means never. Until `leadership.may_create` is set, this node's catalog may be
    stale, so the absence of a topic proves nothing.
    """

    def __init__(
        self, cluster: Cluster, catalog: TopicCatalog, instances: Instances, host: LocalReplica
    ) -> None:
        assert isinstance(host.store, SharedStore)
        self.woken = asyncio.Event()  # starts the next round
        self.parking = host.store.leadership.parking
        self._cluster = cluster
        self._catalog = catalog
        self._instances = instances
        self._host = host
        self._store = host.store
        self._slot = host.partition  # the group's position among the shared groups
        self._term = host.store.leader_term
        self._handled_notices = 0  # the number of the first notice that no round has handled
        self._opened_notices = 0  # the number of the first notice that `open_new` has not seen
        self._sizes: dict[int, InstanceSize] = {}  # of those in `parking`
        # These two dicts serve as ordered sets of instances.
        self._to_load = dict(self._store.awake)
        self._to_delete: dict[int, None] = {}
        self._next_due = 0, 0  # (due time, instance) at which the scan for due instances resumes
        self._recent_loads: dict[int, float] = {}  # the loop time of each recent load by a round
        self._proposing = asyncio.Lock()
        host.store.log_parking = self._log_parking
        host.store.on_import = instances.notify
        host.store.on_parked_change = self._parked_changed

    @property
    def leads(self) -> bool:
        return self._store.leader_term == self._term and self._host.group.failure is None

    @property
    def has_notices(self) -> bool:
        return bool(self._notices())

    def _notices(self) -> range:
        counters = self._catalog.shared.counters
        first = max(self._handled_notices, counters.first_notices[self._slot])
        return range(first, counters.next_notices[self._slot])

    def open_new(self) -> None:
        """Opens new instances ahead of the next round, because their clients will use them now."""
        if not (self.leads and self._store.leadership.may_create):
            return
        pending = self._notices()
        fresh = range(max(pending.start, self._opened_notices), pending.stop)[:_CHANGES_PER_ENTRY]
        with suppress(RaftRefused, CorruptRow):
            notices = (self._catalog.shared.notice(self._slot, number) for number in fresh)
            self._open([notice.numbers[0] for notice in notices if notice.is_new])
            self._opened_notices = fresh.stop

    def _open(self, numbers: Iterable[int]) -> None:
        """Opens the new instances among these. An old one is raised only when it is used."""
        new = filter(self._store.leadership.is_new, dict.fromkeys(numbers))
        topics = map(self._catalog.topic, new)
        self._instances.open(self._host, filter(None, topics))

    def park(self, number: int, due_at_ms: int) -> None:
        """Queues the parking of an instance that is being unloaded, for the next round to log."""
        if self._store.leadership.may_create:
            self._measure(number)
            self.parking[number] = due_at_ms
        else:  # The catalog may lack a change whose notice is already forgotten.
            self._to_load[number] = None
        self.woken.set()

    def _parked_changed(self, change: ParkedChange) -> None:
        for changed in self._instances.parked_watchers:
            changed(change)
        if change.due_at_ms:
            self._next_due = min(self._next_due, (change.due_at_ms, change.store.number))
            self.woken.set()

    def _measure(self, number: int) -> None:
        """Notes the size of an instance that is about to be unloaded."""
        if number in self._store.awake and (topic := self._catalog.topic(number)) is not None:
            with suppress(StorageError):  # Reads report and repair a damaged index row.
                self._sizes[number] = InstanceSize(
                    number=number,
                    namespace=namespace_of(topic.name),
                    stored_bytes=self._store.instance(number).stored_bytes(),
                    backlog_records=self._largest_backlog(number),
                )

    def _largest_backlog(self, number: int) -> int:
        machine = self._store.instance(number).machine
        rows = self._catalog.consuming_subscriptions(number)
        progress = (read_progress(machine, id_in(machine, row)) for row in rows)
        return max((subscription.backlog_records for subscription in progress), default=0)

    async def run(self) -> None:
        while self.leads:
            self.woken.clear()
            wait_s: float | None = 0.0  # until the next round; None waits for `woken` alone
            with suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown, CorruptRow):
                await self._catch_up()
                async with self._proposing:
                    await self._propose_changes()
                wait_s = self._load_some() if self.leads else 0.0
                await self._forget_notices()
                if forgotten := self._forgotten_moves():
                    await self._repeat_moves(forgotten)
                    wait_s = 0.0
            if (
                self.parking
                or self._to_delete
                or self.has_notices
                or not self._store.leadership.may_create
            ):
                wait_s = 0.0
            if wait_s is None:
                await self.woken.wait()
            elif wait_s:
                await wait_at_most(wait_s, self.woken.wait())
            await asyncio.sleep(_PAUSE_S if self._store.leadership.may_create else 0)

    async def _log_parking(self) -> None:
        async with self._proposing:
            if self.parking:
                await self._propose_changes()
                self.woken.set()

    async def _catch_up(self) -> None:
        """Refreshes the catalog once per term. `may_create` then says that it is current."""
        if not self._store.leadership.may_create:
            with suppress(ControllerUnavailable):
                await self._cluster.controller.refresh(timeout_ms=_CONTROLLER_TIMEOUT_MS)
                if self.leads:
                    self._store.leadership.may_create = True

    async def _propose_changes(self) -> None:
        """Logs in one entry which instances are parked, woken, sealed and deleted."""
        noticed, notices_end = await self._read_notices()
        if not self.leads:
            return
        store = self._store
        changes = InstanceChanges()
        with suppress(CorruptRow):  # They are woken instead, and loading reports the damage.
            self._open(noticed)
        in_flight = store.leadership.openings
        openings = {in_flight[number]: None for number in noticed if number in in_flight}
        parking = dict(islice(self.parking.items(), _CHANGES_PER_ENTRY))
        self._add_unloaded(changes, parking)
        self._add_noticed(changes, noticed)
        changes.sealed.extend(self._unsealed())
        changes.deleted.extend(self._to_delete)  # all, because their notices will be forgotten
        if changes.ByteSize():
            await self._host.group.propose(encode_changes(changes), expected_term=self._term)
        if changes.sealed:
            self._host.raft.announce_commit()  # The other founders wait for it.
        for opening in openings:  # If one is lost, the next leader needs its notices.
            await shielded(opening)
        self._handled_notices = max(self._handled_notices, notices_end)
        self._dequeue_logged(changes, parking)

    def _dequeue_logged(self, changes: InstanceChanges, parking: dict[int, int]) -> None:
        """Forgets the work that `changes` has done, and queues the woken instances for loading."""
        for number, due_at_ms in parking.items():
            if self.parking.get(number) == due_at_ms and not self._is_parked_again(number, changes):
                del self.parking[number]
                self._sizes.pop(number, None)
        for number in changes.deleted:
            del self._to_delete[number]
        self._to_load.update(dict.fromkeys(changes.woken))

    def _add_unloaded(self, changes: InstanceChanges, parking: dict[int, int]) -> None:
        """Parks the unloaded instances, except those that are in use again."""
        for number, due_at_ms in parking.items():
            if number not in self._store.cache.held and self._must_log_parking(number, due_at_ms):
                self._add_parked(changes, number, due_at_ms)
                if number in self._sizes:
                    changes.sizes.append(self._sizes[number])

    def _add_noticed(self, changes: InstanceChanges, noticed: dict[int, bool]) -> None:
        """Wakes the instances of changed topics, and queues those of deleted or moved topics for
        deletion."""
        store = self._store
        for number, is_new in noticed.items():
            topic = self._catalog.topic(number)
            # A topic has founders while it moves, and they still need its instance.
            if topic is None or not (topic.is_shared or topic.founders):
                self._to_delete[number] = None
            elif topic.founders or topic.is_hidden or topic.mirror:
                continue  # The end of the move, restore or mirror leaves another notice.
            elif is_new and self._park_new(topic, changes):
                continue
            elif number not in store.cache.held or number not in store.awake:
                changes.woken.append(number)

    def _park_new(self, topic: Topic, changes: InstanceChanges) -> bool:
        """Returns whether a new instance can stay parked. A restored one gets its due time here,
        and any other from its opening."""
        store = self._store
        number = topic.number
        with suppress(*OF_ONE_GROUP):
            if not topic.restored_by:
                return number in store.leadership.openings or store.cache.exists(number)
            if store.leadership.is_parked(number) and number not in store.leadership.proposed:
                rest_ms = time_to_work_ms(self._catalog, topic, store.cache.load(number))
                due_at_ms = self._instances.due_at_ms(rest_ms)
                if due_at_ms and not 0 < store.due.time_ms(number) < due_at_ms:
                    self._add_parked(changes, number, due_at_ms)
                return due_at_ms is not None
        return False

    def _add_parked(self, changes: InstanceChanges, number: int, due_at_ms: int) -> None:
        changes.parked.append(number)
        changes.due_at_ms.append(due_at_ms)
        self._next_due = min(self._next_due, (due_at_ms, 0) if due_at_ms else _NEVER)

    async def _read_notices(self) -> tuple[dict[int, bool], int]:
        """Reads the next notices. Returns their topics, each with whether its only change is its
        creation, and the number of the notice to read next.

        A notice with a range of numbers names topics that the catalog has forgotten. It is read
        again until all their instances are deleted.
        """
        count = _CHANGES_PER_ENTRY if len(self._to_load) < _TO_LOAD_MAX else 0
        notices = self._notices()[:count]
        noticed: dict[int, bool] = {}
        for notice in notices:
            numbers, is_new = self._catalog.shared.notice(self._slot, notice)
            if len(numbers) == 1:
                noticed[numbers[0]] = is_new and numbers[0] not in noticed
                continue
            await self._cluster.checkpoint(self._host.raft, lambda: None)  # It writes all heads.
            forgotten = list(islice(self._unlisted(numbers), _FORGOTTEN_PER_ENTRY))
            # The catalog may have changed meanwhile, so the following notices wait.
            next_notice = notice if forgotten else notice + 1
            return noticed | dict.fromkeys(forgotten, False), next_notice
        return noticed, notices.stop

    def _unlisted(self, numbers: range) -> Iterator[int]:
        """Yields the stored instances in a range that have no topic, which a salvage may add."""
        pages = self._store.pages
        first = numbers.start
        end = head_name(numbers.stop)
        while self.leads and (page := next(pages.scan(head_name(first), end), None)):
            name, _ = page
            number = int.from_bytes(name[1:9])  # the inverse of `head_name`
            if name == head_name(number) and self._catalog.topic(number) is None:
                yield number
            first = number + 1

    def _unsealed(self) -> list[int]:
        """Returns the moving instances that are not sealed yet. It waits for a current catalog, or
        it could seal an empty instance in the place of one that has moved."""
        moving = self._catalog.moving_topics() if self._store.leadership.may_create else ()
        own = (
            topic.number for topic in moving if slot_of_instance(topic.group_ids[0]) == self._slot
        )
        return sorted(number for number in own if number not in self._store.sealed)

    def _forgotten_moves(self) -> list[Topic]:
        """Returns the sealed topics whose BeginMove the controller lost in a forced recovery."""
        sealed = self._store.sealed if self._store.leadership.may_create else ()
        topics = map(self._catalog.topic, sealed)
        return [topic for topic in topics if topic is not None and topic.is_shared]

    async def _repeat_moves(self, topics: list[Topic]) -> None:
        """Proposes the lost moves again, once the catalog has the group's actual voters. Before
        that, the new group would be founded on replicas that the recovery has removed."""
        for topic in topics:
            listed = self._catalog.group(self._host.group_id)
            actual = self._host.raft.configuration
            has_actual_voters = listed is not None and set(staying_voters(listed)) == set(
                actual.voters
            )
            if has_actual_voters and refuse_move(self._catalog, topic) is None:
                command = BeginMove(topic_id=topic.topic_id)
                with suppress(ControllerUnavailable):
                    await self._cluster.controller.propose(
                        command, timeout_ms=_CONTROLLER_TIMEOUT_MS
                    )

    def _must_log_parking(self, number: int, due_at_ms: int) -> bool:
        """Returns whether the parking of an instance has to be logged.

        A read loads an instance without waking it, and needs no entry afterwards either.
        """
        if number in self._store.awake:
            return True
        stored_ms = self._store.due.time_ms(number)
        is_ahead_of_scan = not stored_ms or (stored_ms, number) >= self._next_due
        return not is_ahead_of_scan or abs(stored_ms - due_at_ms) > _SAME_DUE_MS

    def _is_parked_again(self, number: int, changes: InstanceChanges) -> bool:
        """Returns whether an instance was used and unloaded again while `changes` were
        replicated."""
        store = self._store
        return (
            number in store.awake and number not in store.cache.held and number not in changes.woken
        )

    def _load_some(self) -> float | None:
        """Loads some awake or due instances. Returns the seconds until the next is due, or None."""
        store = self._store
        now = asyncio.get_running_loop().time()
        self._recent_loads = {
            number: loaded_at
            for number, loaded_at in self._recent_loads.items()
            if number in store.cache.held and now - loaded_at < _SETTLE_S
        }
        room = min(_LOADS_PER_ROUND, _UNSETTLED_MAX - len(self._recent_loads))
        wait_s = self._take_due(room)
        for number in list(islice(self._to_load, room)):
            del self._to_load[number]
            if number not in store.cache.held:
                self._load(number, now)
        return 0.0 if self._to_load else wait_s

    def _load(self, number: int, now: float) -> None:
        """Loads an instance. If that fails, it may be queued for another attempt or deletion."""
        store = self._store
        if self._instances.get(store.id_of(number), is_brief=True) is not None:
            self._recent_loads[number] = now
        elif not store.leadership.may_create:
            self._to_load[number] = None
        elif self._catalog.is_group_deleted(store.id_of(number)):
            self._to_delete[number] = None
        else:
            topic = self._catalog.topic(number)
            is_shared = topic is not None and topic.is_shared
            with suppress(*OF_ONE_GROUP):  # The attempt has reported the damage.
                leadership = store.leadership
                if is_shared and (leadership.is_new(number) or leadership.needs_upgrade(number)):
                    self._to_load[number] = None  # Its opening was refused.

    def _take_due(self, count: int) -> float | None:
        """Puts up to `count` due instances at the front of `_to_load`. Returns the seconds to wait
        for the next one, or None if there is none."""
        now_ms = self._cluster.time.now_ms()
        due = dict[int, None]()
        wait_s = None
        for due_at_ms, number in self._store.due.scan_from(*self._next_due):
            if due_at_ms > now_ms or len(due) >= count:
                wait_s = min(max(0.0, (due_at_ms - now_ms) / 1000), _WAIT_S_MAX)
                break
            due[number] = None
            self._next_due = (due_at_ms, number + 1)
        if due:
            self._to_load = due | self._to_load
        return wait_s

    async def _forget_notices(self) -> None:
        first = self._catalog.shared.counters.first_notices[self._slot]
        if self._handled_notices - first >= FORGET_NOTICES_MIN:
            command = ForgetNotices(slot=self._slot, end=self._handled_notices)
            with suppress(ControllerUnavailable):
                await self._cluster.controller.propose(command, timeout_ms=_CONTROLLER_TIMEOUT_MS)


async def wake_parked(cluster: Cluster, catalog: TopicCatalog) -> None:
    """Wakes the parked instances after the cluster's time was set back, because their due times
    came from the earlier clock.

    Every node calls this, since any may stop. Their requests cause at most two sweeps.
    """

    async def request() -> None:
        await cluster.controller.refresh()
        if catalog.shared.counters.topics:
            await cluster.controller.propose(WakeAll())

    await retry(request, on=ControllerUnavailable, pause_s=SLOW_RETRY_S)
