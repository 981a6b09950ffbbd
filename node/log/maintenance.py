"""Periodically proposes the maintenance commands that are due in the partitions led here.

The leader searches for due work, so that applying a command only has to validate and execute it.
The search is level-triggered: a new leader finds whatever its predecessor left undone.

A *round* checks each partition once. A partition whose check has found nothing is *quiet*: rounds
skip it until its state changes or something expires.

An instance is unloaded while idle, so this module also reports when it will have work again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from itertools import filterfalse
from math import ceil, inf

from cluster import features
from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptRow
from node.base.work.pace import paced
from node.log.queue_opening import due_opening
from node.partition.commands import Command, MirroredStamp, Promote
from node.partition.mirrors.table import Role
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.group_holds import group_holds
from node.store.metadata.policies.topics import maintained_settings
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.topic_settings import TopicSettings
from node.store.replica import codec
from node.store.replica.due_commands import (
    due_compactions,
    due_drop,
    due_eviction,
    due_expiry,
    due_trim,
    excess_producers,
    has_more_compactions,
    is_trim_exhausted,
    is_trim_partial,
    time_to_expiry_ms,
    time_to_retention_ms,
)
from node.store.replica.local import LocalReplica, LocalReplicas

logger = logging.getLogger(__name__)

# A round pauses between slices, because the trims of hundreds of queues at once would delay their
# messages. The pauses add up to at most half of the interval.
_SLICES_MAX = 50
_SLICE_PARTITIONS_MIN = 4
# A trim costs about as much as a message, so a small queue in steady use skips some.
SKIPPED_TRIMS_MAX = 5
_SMALL_QUEUE_BYTES = 128 << 10
_TRIM_STEPS_MAX = 100  # per partition and interval
_TRIM_PAUSE_S = 0.01
_EVICTION_SCANS = 16  # This many calls of `due_eviction` cover all producers.
_HELD_BACK_MS_MIN = 10_000  # between attempts to trim an overdue batch of an instance
_DROP_SCANS = 4  # This many calls of `due_drop` cover all positions.


@dataclass(slots=True)
class _Findings:
    """The results of a partition's last check, which let later rounds skip unchanged searches."""

    drop_inputs: tuple[int, ...] = ()  # what the scans for deleted subscriptions depend on
    empty_drop_scans: int = 0  # in a row, since those inputs changed
    slowest_stream: str = ""  # the subscription that held back the last trim
    has_proposed: bool = False
    has_more_compactions: bool = False
    released_at_ms: float = inf  # the wall time at which a Kafka group may cease to hold records
    next_offset: int = 0  # of the partition in the last round
    growing_rounds: int = 0  # in a row, in which that offset had advanced
    quiet_state: tuple[int, ...] = ()  # the result of `_state` at the last check
    quiet_until: float = 0.0  # Before this loop time, nothing becomes due in that state.
    trim_at_ms: float = inf  # the wall time at which records become removable in that state


@dataclass(eq=False, repr=False)
class LeaderMaintenance:
    """Proposes trims, expiries, settings, version upgrades and the opening of queues.

    `damaged` starts the repair of a replica whose index cannot be read.
    """

    replicas: LocalReplicas
    catalog: TopicCatalog
    _: KW_ONLY
    damaged: Callable[[LocalReplica, CorruptRow], None]
    interval_ms: int

    def __post_init__(self) -> None:
        self._is_deleted = self.catalog.is_deleted
        self._findings = defaultdict[int, _Findings](_Findings)  # by group
        self._interval_s = self.interval_ms / 1000

    async def run(self) -> None:
        paused_s = 0.0
        while True:
            await asyncio.sleep(self._interval_s - paused_s)
            paused_s = await self._check_all()

    async def _check_all(self) -> float:
        """Runs one round, and returns for how long it has paused between slices."""
        led = self.replicas.led()
        now = asyncio.get_running_loop().time()
        for group_id in self._findings.keys() - {local.group_id for local in led}:
            del self._findings[group_id]
        slice_size = max(_SLICE_PARTITIONS_MIN, ceil(len(led) / _SLICES_MAX))
        pause_s = self._interval_s / 2 / _SLICES_MAX
        checked = 0
        async for local in paced(led):
            is_due = local.group.is_leader and not self._is_quiet(local, now)
            if is_due and not self.catalog.is_passive(local.topic):
                self.check(local, may_skip_trim=self._count_round(local))
                await self._finish_trim(local)
                await self._evict_producers(local)
                checked += 1
                if checked % slice_size == 0:
                    await asyncio.sleep(pause_s)
        return checked // slice_size * pause_s

    def _count_round(self, local: LocalReplica) -> bool:
        """Counts a round, and returns whether it may skip the trim. While a partition grows in
        every round, SKIPPED_TRIMS_MAX rounds may do so after each that may not."""
        findings = self._findings[local.group_id]
        next_offset = local.store.machine.next_offset
        if next_offset == findings.next_offset:
            findings.growing_rounds = 0
            return False
        earlier_rounds = findings.growing_rounds
        findings.next_offset = next_offset
        findings.growing_rounds += 1
        return earlier_rounds % (SKIPPED_TRIMS_MAX + 1) > 0

    async def _finish_trim(self, local: LocalReplica) -> None:
        """Continues a partial trim in steps, so that retention keeps up with small batches."""
        for _ in range(_TRIM_STEPS_MAX):
            if not is_trim_partial(local.store):
                return
            await asyncio.sleep(_TRIM_PAUSE_S)
            settings = maintained_settings(self.catalog, local.topic)
            if settings is None or not local.group.is_leader:
                return
            self._trim(local, settings)

    async def _evict_producers(self, local: LocalReplica) -> None:
        """Makes room in a crowded table of producers. Ids spread evenly over the scans."""
        share = ceil(excess_producers(local.store) / _EVICTION_SCANS)
        for _ in range(_EVICTION_SCANS if share else 0):
            await asyncio.sleep(_TRIM_PAUSE_S)
            if not local.group.is_leader:
                return
            self._propose(local, due_eviction(local.store, self._is_nameless, share))

    def _is_nameless(self, producer_id: int) -> bool:
        """Named producers never expire, because the next process of one resumes from its state."""
        return not self.catalog.producer_by_id(producer_id)

    def check(self, local: LocalReplica, *, may_skip_trim: bool = False) -> None:
        """Proposes the commands that are due in one partition that this node leads."""
        settings = maintained_settings(self.catalog, local.topic)
        if settings is None:
            return
        store = local.store
        if (promotion := due_promotion(self.catalog, local)) is not None:
            self._propose(local, promotion)
            return
        is_dedicated = local.group is local.raft
        if is_dedicated:
            self._propose(local, store.due_machine_version(self.catalog.counters.machine_version))
        self._propose(local, store.due_configure(settings.machine))
        if self.replicas.is_catalog_current and (opening := due_opening(self.catalog, local)):
            local.moves_back()
            self._propose(local, opening)
        has_retention = (
            settings.retention_ms or settings.retention_bytes or settings.retention_consumed
        )
        machine = store.machine
        has_records = machine.first_offset < machine.next_offset or is_trim_partial(store)
        may_trim = has_records and (has_retention or machine.redrives.is_used)
        is_trimmed = not may_trim
        self._findings[local.group_id].released_at_ms = inf
        if may_trim and not (may_skip_trim and _is_small_queue(local, settings)):
            is_trimmed = self._trim(local, settings)
        self._propose(local, due_expiry(store, self._is_nameless))
        self._drop(local)
        self._note_quiet_period(local, settings, is_trimmed=is_trimmed, may_trim=bool(may_trim))

    def _note_quiet_period(
        self, local: LocalReplica, settings: TopicSettings, *, is_trimmed: bool, may_trim: bool
    ) -> None:
        """Records for how long rounds may skip a partition that was just checked."""
        findings = self._findings[local.group_id]
        is_done = findings.empty_drop_scans >= _DROP_SCANS and not findings.has_proposed
        quiet_ms = time_to_expiry_ms(local.store) if is_done and is_trimmed else 0
        aged_at_ms = _aged_at_ms(local, settings) if quiet_ms and may_trim else inf
        findings.trim_at_ms = min(aged_at_ms, findings.released_at_ms)
        findings.quiet_state = self._state(local)
        findings.has_proposed = False
        findings.has_more_compactions = may_trim and has_more_compactions(local.store)
        findings.quiet_until = asyncio.get_running_loop().time() + quiet_ms / 1000

    def time_to_work_ms(self, local: LocalReplica) -> float:
        """Proposes what is due in an instance, and returns for how long it may then be unloaded.
        Idle producers need no wake-up, since they expire at the next load. Raises CorruptRow."""
        machine = local.store.machine
        replicas = self.replicas
        if machine.transactions.open or local.group_id in replicas.attention.supervised:
            return 0
        if not replicas.is_catalog_current:
            return 0
        if (settings := maintained_settings(self.catalog, local.topic)) is None:
            return inf
        self.check(local)
        findings = self._findings[local.group_id]
        while 0 < findings.empty_drop_scans < _DROP_SCANS:  # Any deletion would restart them.
            self._drop(local)
        if findings.empty_drop_scans < _DROP_SCANS or findings.has_more_compactions:
            return 0
        if is_trim_partial(local.store) or local.store.clock.is_correcting:
            return 0
        release_ms = max(0, findings.released_at_ms - local.store.confirmed_ms())
        if not settings.retention_ms:
            return release_ms
        remaining_ms = time_to_retention_ms(local.store, settings.retention_ms)
        if remaining_ms <= 0:  # Something holds back an overdue batch. Pauses grow with its age.
            remaining_ms = max(-remaining_ms, _HELD_BACK_MS_MIN)
        return min(remaining_ms, release_ms)

    def _is_quiet(self, local: LocalReplica, now: float) -> bool:
        """Returns whether nothing can have become due since the partition's last check."""
        findings = self._findings.get(local.group_id)
        if findings is None or now >= findings.quiet_until:
            return False
        if findings.trim_at_ms < inf and local.store.confirmed_ms() >= findings.trim_at_ms:
            return False
        return findings.quiet_state == self._state(local)

    def _state(self, local: LocalReplica) -> tuple[int, ...]:
        """Returns a value that changes with every input of `check`, except for the time."""
        catalog = self.catalog
        store = local.store
        is_dedicated = local.group is local.raft
        changes = catalog.edits if is_dedicated else catalog.alterations
        is_current = self.replicas.is_catalog_current
        version = catalog.counters.machine_version
        return store.leader_term, store.machine.applied_index, changes, is_current, version

    def _drop(self, local: LocalReplica) -> None:
        """Drops the state of deleted subscriptions, unless nothing has been deleted or added
        since the last full scan."""
        store = local.store
        findings = self._findings[local.group_id]
        sizes = store.machine.positions.count, store.machine.origins.count
        deletions = self.catalog.deleted_subscription_count
        inputs = store.leader_term, deletions, len(store.machine.queues), *sizes
        if inputs != findings.drop_inputs:
            findings.drop_inputs = inputs
            findings.empty_drop_scans = 0
        if findings.empty_drop_scans < _DROP_SCANS:
            command = due_drop(store, self._is_deleted)
            scans = 1 if any(sizes) else _DROP_SCANS  # Every call covers all queues.
            findings.empty_drop_scans = 0 if command else findings.empty_drop_scans + scans
            self._propose(local, command)

    def _trim(self, local: LocalReplica, settings: TopicSettings) -> bool:
        """Proposes a trim if one is due, and returns whether the search has covered everything."""
        is_consumed_known = settings.retention_consumed and not local.is_moving_back
        queues = local.store.machine.queues if settings.retention_keeps_backlog else ()
        queue_ids = (queue.subscription_id for queue in queues)
        try:
            trim = due_trim(
                local.store,
                retention_ms=settings.retention_ms,
                retention_bytes=settings.retention_bytes,
                consumed_by=self._consumed_by(local) if is_consumed_known else (),
                kept_for=list(filterfalse(self._is_deleted, queue_ids)),
            )
        except CorruptRow as error:
            self.damaged(local, error)
            return False
        if has_more_compactions(local.store):  # An instance does not follow the catalog's version.
            version = min(features.SINGLE_EXPIRIES, self.catalog.counters.machine_version)
            self._propose(local, local.store.due_machine_version(version))
        for command in (trim, *due_compactions(local.store)):
            self._propose(local, command)
        return is_trim_exhausted(local.store)

    def _consumed_by(self, local: LocalReplica) -> Sequence[str]:
        """Returns the subscriptions, including any that began before this node learned of them.
        A stream that still needs the first record stands for all, because none can be trimmed."""
        machine = local.store.machine
        findings = self._findings[local.group_id]
        released = self._released_groups(local)
        slowest = findings.slowest_stream
        is_known = slowest and not self._is_deleted(slowest) and slowest not in released
        if is_known and machine.done_below(slowest) <= machine.first_offset:
            return (slowest,)
        streams = list(filterfalse(self._is_deleted, machine.positions.ids()))
        findings.slowest_stream = min(streams, key=machine.done_below, default="")
        queues = filterfalse(self._is_deleted, (queue.subscription_id for queue in machine.queues))
        listed = (row.subscription_id for row in self.catalog.consuming_subscriptions(local.topic))
        return [one for one in dict.fromkeys((*listed, *streams, *queues)) if one not in released]

    def _released_groups(self, local: LocalReplica) -> set[str]:
        """Returns the subscriptions of the Kafka groups that no longer hold a queue's messages, and
        notes when the next one may cease to."""
        if (topic := self.catalog.topic(local.topic)) is None:
            return set()
        machine = local.store.machine
        now_ms = local.store.confirmed_ms()
        holds = group_holds(self.catalog, topic, now_ms, partial(_committed_at_ms, local))
        self._findings[local.group_id].released_at_ms = min(
            (
                until_ms
                for one, until_ms in holds.items()
                if until_ms > now_ms and machine.done_below(one) < machine.stable_offset
            ),
            default=inf,
        )
        return {one for one, until_ms in holds.items() if until_ms <= now_ms}

    def _propose(self, local: LocalReplica, command: Command | None) -> None:
        """Proposes without waiting. If the command is lost, it is due again at the next check."""
        if command is None:
            return
        self._findings[local.group_id].has_proposed = True
        try:
            future = local.group.propose(codec.encode(command), expected_term=local.group.term)
        except RaftRefused as error:
            logger.debug("group %d: %s not proposed: %s", local.group_id, command, error)
            return
        future.add_done_callback(_log_failure)


def _aged_at_ms(local: LocalReplica, settings: TopicSettings) -> float:
    """Returns the wall time at which the oldest batch exceeds the age limit."""
    if not settings.retention_ms:
        return inf
    try:
        return local.store.confirmed_ms() + time_to_retention_ms(local.store, settings.retention_ms)
    except CorruptRow:
        return 0  # The next trim starts the repair.


def _committed_at_ms(local: LocalReplica, row: Subscription) -> int:
    """Returns the wall time of a stream's last commit, or the present one while it is in use."""
    positions = local.store.machine.positions
    now = local.store.stamp()
    if row.subscription_id in positions.owners or positions.is_staged(row.subscription_id):
        return now.wall_time_ms
    if (committed := positions.get(row.subscription_id)) is None:
        return 0
    return now.wall_time_ms - (now.log_time_ms - committed.log_time_ms)


def _is_small_queue(local: LocalReplica, settings: TopicSettings) -> bool:
    """Returns whether a trim could remove only consumed records, which take little space."""
    if settings.retention_ms or settings.retention_bytes or local.store.machine.redrives.is_used:
        return False
    try:
        return local.store.stored_bytes() < _SMALL_QUEUE_BYTES
    except CorruptRow:
        return False  # The trim starts the repair.


def due_promotion(catalog: TopicCatalog, local: LocalReplica) -> Promote | None:
    """Returns the command that repairs a partition of a writable topic which is still a read-only
    copy. That happens if a salvage or a forced recovery has lost its mirror or its promotion."""
    if local.store.machine.mirror.role != Role.COPY:
        return None
    rows = catalog.subscriptions_of(local.topic)
    return Promote(
        MirroredStamp(0, 0),
        catalog.counters.machine_version,
        old_ids=tuple(row.source_id or row.subscription_id for row in rows),
        new_ids=tuple(row.subscription_id for row in rows),
        old_producer_ids=(),
        new_producer_ids=(),
        first_producer_id=0,
        end_producer_id=catalog.numbers.next_producer_id,
        keeps_origins=False,
        source_topic_id="",
    )


def _log_failure(future: asyncio.Future[object]) -> None:
    if not future.cancelled():
        error = future.exception()
        if error is not None and not isinstance(error, ProposalLost | ProposalOutcomeUnknown):
            logger.error("maintenance of a partition failed: %r", error)
