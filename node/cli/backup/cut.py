"""Copies all partitions so that they agree with each other and with one reading of the catalog.

A *capture* is a snapshot of one partition, which its leader keeps while it is copied. A *letter* is
a dead letter, or a redriven one, that moves between partitions. A *hold* delays settlements,
letters or commits.

Partitions are captured at different times. A job would be lost if a worker published its result
after that partition's capture, and acknowledged the job before its own partition's capture. So
would a dead letter. Jobs and letters travel both ways, so no order of captures is safe. Likewise, a
partition that was captured before its topic grew lacks records that precede those of the added
partitions.

The first copy is therefore followed by rounds. Each reads the catalog, asks every partition whether
it has received a letter since its capture, and captures the outdated ones again. No route has to be
predicted. To let the rounds end, partitions accept no letters until a round finds nothing outdated.
The new captures are copied only after that, while letters move again.

A worker's result looks like any other record, and producers must not wait. A round that takes
captures therefore holds all settlements instead, and then also captures each partition that has
received a record. Every settlement in the captures is older than that hold, and every record that
is older than the hold is in the captures. A job may thus be repeated, but it is never lost.

A transaction would be torn if it committed between the captures of two of its partitions. If a
transaction has ended anywhere, the rounds therefore run while the coordinators hold commits. A
capture is then current if it was taken during that hold, or if no transaction has ended in its
partition since. Any other transaction is open or unknown in all captures, and a restore aborts it.
A dead letter can reveal a transaction too, so letters outdate the captures that lack any commit.

The schedules that a transaction creates are in the catalog, so a cluster with schedules also holds
commits. A reading of the catalog during the hold then agrees with the captures.

Small shared topics follow the same rules, but their groups report the outdated ones and hold their
letters (small_topics.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.base.rpc.fan_out import for_each
from node.cli.backup.calls import BackupCalls, ClusterCatalog, PartitionId, places_of
from node.cli.backup.commit_hold import CommitHold
from node.cli.backup.errors import BackupFailed
from node.cli.backup.partition_copy import CopiedPartition, Destination, PartitionCopy
from node.cli.backup.settlement_hold import HOLD_S, SettlementHold, settlements_held
from node.cli.backup.small_topics import SmallTopics
from node.cli.backup.topology import dead_letter_exchanges
from node.cli.backup.transfer import CALLS_AT_ONCE, Pace, TransferProgress
from node.store.metadata.objects.model import SCHEDULE_KIND
from node.store.metadata.objects.schedule_sessions import awaited_session
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE, Topic
from node.v1.objects_pb2 import StoredObject
from quorumq.errors import FeatureNotEnabled, QuorumqError, TopicNotFound

COPIES_AT_ONCE = 4
# This many captures may wait to be copied.
OPEN_CAPTURES_MAX = 500
_ROUNDS_MAX = 20
# Until this round, only the partitions that have ever received letters are held.
_HOLD_ALL_FROM_ROUND = 2
_RENEW_EVERY_S = 10.0
_RELEASE_WITHIN_S = 5.0
_FOLLOW_EVERY_S = 2.0
# Before anything is held, small topics are copied again until only a few have changed.
_CATCH_UPS_MAX = 5
_CAUGHT_UP_TOPICS = 500
# A hold on settlements may last this long. That doubles each time that it has not sufficed.
_HELD_S_PER_CHANGE = 0.02
_HELD_S_PER_PARTITION = 0.002
_NAMED_TOPICS_MAX = 10
_SENDERS_AT_ONCE = 4  # Each needs a capture.

# For each queue that has given up records: its next dead-letter number, and how many wait.
_Progress = dict[str, tuple[int, int]]
_States = dict[PartitionId, pb.InspectPartitionResponse]  # Deleted partitions are missing.

_UPGRADING = (
    "a node runs release 0.9.0, which cannot pause acknowledgements, so this backup may lack jobs"
    " that workers passed on while it ran; take another one after the upgrade"
)


class _Round(NamedTuple):
    """Holds what one round has found in the cluster."""

    number: int
    catalog: ClusterCatalog
    places: dict[PartitionId, Topic]
    suspects: set[PartitionId]  # See UnnumberedLetters.
    partitions: _States


class ConsistentCut:
    """Runs the rounds of one backup. `copied` holds the latest complete copy of each partition."""

    def __init__(
        self, calls: BackupCalls, destination: Destination, pace: Pace, progress: TransferProgress
    ) -> None:
        self.copied: dict[PartitionId, CopiedPartition] = {}
        self.small = SmallTopics(calls, destination, pace, progress)
        self.warnings: list[str] = []
        self._calls = calls
        self._last_old_topic = 0  # the highest number at the start
        self._progress = progress
        self._destination = destination
        self._pace = pace
        self._unnumbered = UnnumberedLetters(calls, self._new_copy)
        # The partition epoch that the topic had reached before each partition's latest capture.
        self._epochs: dict[PartitionId, int] = {}
        self._open: dict[PartitionId, PartitionCopy] = {}  # These are captured but not yet copied.
        self._lost: set[PartitionId] = set()  # Their latest captures could not be copied.
        self._held: dict[PartitionId, None] = {}  # These were asked to accept no letters.
        self._holding = asyncio.Lock()  # A renewal must not overtake the release.
        self._commits = CommitHold(calls)
        self._needs_commit_hold = False  # Once it is set, it stays so.
        self._failed_settlement_holds = 0
        self._schedules = EarliestSchedules()
        self._since_commit_hold: set[PartitionId] = set()  # These were captured after it began.

    async def copy(self, first: ClusterCatalog) -> ClusterCatalog:
        """Returns the catalog that the copies agree with. Raises BackupFailed, QuorumqError."""
        self._schedules.note(first.rows)
        await self._unnumbered.possible_receivers(first.rows)
        numbers = (topic.number for topic in first.rows.topics)
        self._last_old_topic = max([self.small.last_number, *numbers])
        try:
            async with TaskGroup("holds") as tasks:
                tasks.start(self._keep_following(), name="transfers")
                await self._copy_whole("copying", places_of(first.rows.topics))
                await self._copy_small()
                await self._catch_up(first)
                tasks.start(self._keep_renewing(), name="letter holds")
                tasks.start(self._commits.keep_renewing(), name="commit hold")
                catalog = await self._converge()
                tasks.cancel()
        finally:
            with suppress(TimeoutError):  # Holds and captures also lapse by themselves.
                async with asyncio.timeout(_RELEASE_WITHIN_S):
                    await self._commits.end()
                    await self._change_holds(pb.LETTER_HOLD_RELEASE)
                    await for_each(list(self._open.values()), PartitionCopy.release, CALLS_AT_ONCE)
        # The inventory compares the two, and must not report a pending schedule as deleted.
        for rows in (first.rows, catalog.rows):
            self._schedules.apply_to(rows)
        return catalog

    async def read_catalog(self) -> ClusterCatalog:
        return await self._calls.steady_catalog(self.small.listed_rows)

    async def _read_topics(self) -> Sequence[Topic]:
        return (await self._calls.catalog(("topics",), self.small.listed_rows)).rows.topics

    async def _catch_up(self, catalog: ClusterCatalog) -> None:
        """Copies the changed partitions again if there are too many to keep their captures open.
        They are then copied while settlements are held, so little must be left to copy."""
        places = places_of(catalog.rows.topics)
        if len(places) > OPEN_CAPTURES_MAX:
            written = self._written(places, await self._inspect(places))
            if len(written) > OPEN_CAPTURES_MAX:
                await self._copy_whole("copying changes", written)

    async def _copy_small(self) -> None:
        """Copies the small shared topics, and those that turn out to be large."""
        for _ in range(_CATCH_UPS_MAX if self.small.places else 0):
            count = await self.small.copy_changed("copying small topics")
            places = places_of(topic for topic in await self._read_topics() if topic.is_shared)
            if large := {place: t for place, t in places.items() if place not in self.copied}:
                await self._copy_whole("copying", large)
            if count <= _CAUGHT_UP_TOPICS and not large:
                return

    async def _keep_following(self) -> None:
        """Polls the shared groups, because each remembers only its latest transfers."""
        async for _ in every(_FOLLOW_EVERY_S):
            with suppress(QuorumqError):
                await self.small.inspect()

    def _new_copy(self, place: PartitionId) -> PartitionCopy:
        return PartitionCopy(self._calls, self._destination, self._pace, place.message())

    async def _converge(self) -> ClusterCatalog:
        """Runs rounds until no capture is outdated, and returns the catalog of the last round."""
        has_all_results = False  # The captures have each record that preceded one of their acks.
        for number in range(_ROUNDS_MAX):
            if await self._hold_commits_if_needed():
                has_all_results = False  # A commit may have acknowledged records meanwhile.
            survey = await self._survey(number)
            has_transactions = any(now.last_transaction for now in survey.partitions.values())
            if not self._needs_commit_hold and (has_transactions or self._has_transactional_data()):
                self._needs_commit_hold = True  # The captures may hold a transaction's dead letter.
                continue
            is_small_outdated = self.small.misses_letters
            outdated = self._collect_outdated(survey)
            if outdated or is_small_outdated or not has_all_results:
                await self._hold_letters(survey)
                has_all_results = await self._capture_together(survey, outdated)
            elif await self.small.copy_new():
                has_hold_lasted = await self._end_holds(survey.catalog)
                outdated = {place: t for place, t in survey.places.items() if place in self._lost}
                if has_hold_lasted and not outdated:
                    await self._copy_new_partitions(survey.catalog)
                    # A new partition may show the first transaction, which needs another round.
                    if self._needs_commit_hold or not self._has_transactional_data():
                        return survey.catalog
        names = [topic.name for topic in outdated.values()]
        if is_small_outdated:
            names.append("small shared topics")
        raise _kept_changing(names, is_upgrading=bool(survey.suspects))

    async def _hold_commits_if_needed(self) -> bool:
        """Returns whether this call has begun a commit hold."""
        self._needs_commit_hold |= self._has_transactional_data()
        if not self._needs_commit_hold or self._commits.is_held:
            return False
        self._since_commit_hold.clear()
        await self._commits.begin()
        return True

    async def _survey(self, number: int) -> _Round:
        """Reads the catalog, and then the present state of each partition in it."""
        catalog = await self.read_catalog()
        self._schedules.note(catalog.rows)
        if suspects := await self._unnumbered.possible_receivers(catalog.rows):
            self.small.outdate_all()
        places = places_of(catalog.rows.topics)
        partitions = await self._inspect(places)
        await self.small.inspect()
        return _Round(number, catalog, places, suspects, partitions)

    async def _inspect(self, places: Iterable[PartitionId]) -> _States:
        states: _States = {}

        async def inspect(place: PartitionId) -> None:
            with suppress(TopicNotFound):
                states[place] = await self._calls.inspect(place)

        await for_each(places, inspect, CALLS_AT_ONCE)
        return states

    def _written(
        self, places: dict[PartitionId, Topic], states: _States
    ) -> dict[PartitionId, Topic]:
        """Returns the partitions that have received records since their latest captures."""
        return {
            place: places[place]
            for place, now in states.items()
            if now.next_offset > self._summary(place).next_offset
        }

    async def _capture_together(self, survey: _Round, outdated: dict[PartitionId, Topic]) -> bool:
        """Holds settlements, and captures the outdated partitions and all that have new records.
        Returns False if a settlement may have passed."""
        changes = len(self._written(survey.places, survey.partitions)) + self.small.count_changed()
        held_s = changes * _HELD_S_PER_CHANGE + len(survey.places) * _HELD_S_PER_PARTITION
        held_s_max = (HOLD_S + held_s) * 2**self._failed_settlement_holds
        try:
            async with settlements_held(self._calls, held_s_max) as hold:
                with self._pace.deferred():
                    await self._capture_changes(outdated, hold)
        except FeatureNotEnabled:
            self.warnings = [_UPGRADING]
            await self._capture_changes(outdated, hold=None)
            return True
        self._failed_settlement_holds += not hold.is_intact
        return hold.is_intact

    async def _capture_changes(
        self, outdated: dict[PartitionId, Topic], hold: SettlementHold | None
    ) -> None:
        topics = await self._read_topics()  # A result may have gone to a new topic.
        if await self.small.copy_changed("copying changes", hold):
            topics = await self._read_topics()  # Some may have proved large.
        places = places_of(topics)
        await self._capture(outdated | self._written(places, await self._inspect(places)), hold)

    def _collect_outdated(self, survey: _Round) -> dict[PartitionId, Topic]:
        """Returns the partitions to capture again. If letters have moved, it also stops trusting
        the captures of this commit hold, which a single-command commit and its letters pass."""
        outdated = {
            place: t for place, t in survey.places.items() if self._is_outdated(place, survey)
        }
        states = (now for place, now in survey.partitions.items() if place in outdated)
        if self.small.misses_letters or any(now.letters_digest for now in states):
            self._since_commit_hold.clear()
        for place, topic in survey.places.items():
            if self._needs_commit_hold and self._misses_transactions(place, survey):
                outdated[place] = topic
        return outdated

    async def _end_holds(self, catalog: ClusterCatalog) -> bool:
        """Ends the holds, and copies the open captures. Returns False if a commit hold was lost."""
        if self._needs_commit_hold:
            # After the hold, these could receive a part of a transaction.
            places = places_of(catalog.rows.topics)
            new = {place: t for place, t in places.items() if place not in self._epochs}
            await self._capture(new)
            self._lost -= new.keys()  # They have been deleted.
        has_hold_lasted = not self._needs_commit_hold or await self._commits.end()
        await self._change_holds(pb.LETTER_HOLD_RELEASE)
        await self._copy_open(list(self._open))
        return has_hold_lasted

    def _summary(self, place: PartitionId) -> pb.CapturePartitionResponse:
        """Describes the partition's latest capture, and is empty if there is none."""
        latest = self._open.get(place) or self.copied.get(place)
        return latest.summary if latest else pb.CapturePartitionResponse()

    def _has_transactional_data(self) -> bool:
        """Returns whether the backup has met a schedule, or a transaction that has ended."""
        if self._schedules.has_seen_any or self.small.has_transactions:
            return True
        return any(self._summary(place).last_transaction for place in (*self.copied, *self._open))

    def _misses_transactions(self, place: PartitionId, survey: _Round) -> bool:
        """Returns whether a transaction has ended since a capture from before the commit hold.
        During a hold, only aborts and commits of a single command end transactions."""
        now = survey.partitions.get(place)
        if now is None or place in self._since_commit_hold:
            return False
        return now.last_transaction != self._summary(place).last_transaction

    def _is_outdated(self, place: PartitionId, survey: _Round) -> bool:
        """Returns whether a partition needs another capture, apart from its transactions."""
        topic = survey.places[place]
        if place in survey.suspects or place in self._lost:
            return True
        if self._epochs.get(place, topic.partition_epoch) < topic.partition_epoch:
            return True
        if (now := survey.partitions.get(place)) is None:
            # The topic has just been deleted, which another round will report. If topics are being
            # deleted all the time, the backup keeps its copy of this one instead.
            return place in self._epochs and survey.number < _ROUNDS_MAX // 2
        is_old = topic.number <= self._last_old_topic and not place.partition
        if is_old and place not in self._epochs:
            return True  # It was a small topic, and could send old records before a later capture.
        then = self._summary(place)
        return now.letters_digest != then.letters_digest or now.letters_end > then.next_offset

    async def _copy_whole(self, stage: str, places: dict[PartitionId, Topic]) -> None:
        async def copy(place: PartitionId) -> None:
            with suppress(TopicNotFound):  # The catalog will confirm that it was deleted.
                self.copied[place] = await self._new_copy(place).run()
                self._epochs[place] = places[place].partition_epoch
            self._progress.partitions_done += 1

        self._progress.begin(stage, len(places))
        await for_each(places, copy, COPIES_AT_ONCE)

    async def _copy_new_partitions(self, catalog: ClusterCatalog) -> None:
        """Copies the partitions that appeared during the backup and have received no letters.

        They hold nothing that an earlier capture lacks, so any later moment will do. Leaving them
        out of the rounds lets those end while topics are being created all the time. Topics that
        have been deleted since are removed from the catalog.
        """
        places = places_of(catalog.rows.topics)
        new = {place: topic for place, topic in places.items() if place not in self.copied}
        if not new:
            return
        await self._copy_whole("copying new partitions", new)
        if failed := {place.topic_id for place in new if place not in self.copied}:
            deleted = failed - {topic.topic_id for topic in await self._read_topics()}
            remaining = [topic for topic in catalog.rows.topics if topic.topic_id not in deleted]
            del catalog.rows.topics[:]
            catalog.rows.topics.extend(remaining)

    async def _capture(
        self, places: dict[PartitionId, Topic], hold: SettlementHold | None = None
    ) -> None:
        """Captures partitions again, and has `hold` check each capture. If there are too many to
        keep open, the earlier ones are copied while the holds last."""

        async def capture(place: PartitionId) -> None:
            if (earlier := self._open.pop(place, None)) is not None:
                await earlier.release()
            self._lost.add(place)
            copy = self._new_copy(place)
            with suppress(TopicNotFound):
                self._held[place] = None
                await copy.capture(holds_letters=True)
                if hold is not None:
                    hold.check(copy.summary.settlement_holds)
                self._open[place] = copy
                self._epochs[place] = places[place].partition_epoch
                self._lost.remove(place)
                self._since_commit_hold.add(place)

        waiting = list(places)
        while waiting:
            part = waiting[-OPEN_CAPTURES_MAX:]
            waiting = waiting[:-OPEN_CAPTURES_MAX]
            others = [place for place in self._open if place not in part]
            await self._copy_open(others[: max(0, len(others) + len(part) - OPEN_CAPTURES_MAX)])
            await for_each(part, capture, CALLS_AT_ONCE)

    async def _copy_open(self, places: list[PartitionId]) -> None:
        async def copy(place: PartitionId) -> None:
            copied = None
            with suppress(TopicNotFound):
                copied = await self._open[place].finish()
            del self._open[place]
            if copied is None:
                self._lost.add(place)
            else:
                self.copied[place] = copied
            self._progress.partitions_done += 1

        if places:
            self._progress.begin("copying changes", len(places))
            await for_each(places, copy, COPIES_AT_ONCE)

    async def _hold_letters(self, survey: _Round) -> None:
        """Delays dead letters in further partitions. It repeats the earlier holds, which a new
        leader or another backup may have ended."""
        holds_all = survey.number >= _HOLD_ALL_FROM_ROUND
        held = [
            place for place, now in survey.partitions.items() if holds_all or now.letters_digest
        ]
        self._held.update(dict.fromkeys([*held, *self.small.places]))
        await self._change_holds(pb.LETTER_HOLD_RENEW)

    async def _change_holds(self, hold: pb.LetterHold) -> None:
        """A hold only helps the rounds to end, so a failure does no harm."""

        async def change(place: PartitionId) -> None:
            with suppress(QuorumqError):
                await self._calls.inspect(place, hold)

        async with self._holding:
            await for_each(list(self._held), change, CALLS_AT_ONCE)
            if hold == pb.LETTER_HOLD_RELEASE:
                self._held.clear()

    async def _keep_renewing(self) -> None:
        async for _ in every(_RENEW_EVERY_S):
            await self._change_holds(pb.LETTER_HOLD_RENEW)
            await for_each(list(self._open.values()), PartitionCopy.keep_alive, CALLS_AT_ONCE)


def _kept_changing(topics: Iterable[str], *, is_upgrading: bool) -> BackupFailed:
    names = sorted(set(topics))
    more = len(names) - _NAMED_TOPICS_MAX
    shown = ", ".join(names[:_NAMED_TOPICS_MAX]) + (f" and {more} more" if more > 0 else "")
    advice = "run it again to continue"
    if not names:
        text = f"no backup was written, because consumers could not be paused long enough; {advice}"
        return BackupFailed("UNAVAILABLE", text)
    if is_upgrading:
        advice = "dead-letter exchanges can be paused only once all nodes have been upgraded"
    return BackupFailed(
        "UNAVAILABLE",
        f"no backup was written, because {shown} kept receiving dead letters or transactions, or"
        f" changing leaders; {advice}",
    )


class EarliestSchedules:
    """Keeps each schedule as it was when a reading of the catalog first showed it in effect.

    Partitions are captured between the readings. With its later progress, a restored schedule would
    never publish the occurrences that followed the capture of its target. A pending schedule is
    left out, like the rest of its transaction: the nodes export it as pending only if that
    transaction has not committed.
    """

    def __init__(self) -> None:
        self.has_seen_any = False
        self._rows: dict[str, StoredObject] = {}

    def note(self, catalog: pb.BackupCatalog) -> None:
        for row in catalog.objects:
            if row.kind != SCHEDULE_KIND:
                continue
            self.has_seen_any = True
            known = self._rows.get(row.name)
            if (known is None or known.number != row.number) and not awaited_session(row.value):
                self._rows[row.name] = kept = StoredObject()
                kept.CopyFrom(row)

    def apply_to(self, catalog: pb.BackupCatalog) -> None:
        """Replaces the catalog's schedules."""
        others = [row for row in catalog.objects if row.kind != SCHEDULE_KIND]
        ordered = sorted((*others, *self._rows.values()), key=lambda row: row.number)
        objects = pb.BackupCatalog(objects=ordered).objects  # a copy, which outlives the deletion
        del catalog.objects[:]
        catalog.objects.extend(objects)


class UnnumberedLetters:
    """Detects dead letters that their receivers cannot tell from published messages.

    Before machine version 10, a queue publishes its dead letters through its exchange like any
    client, and it still does so with those that were waiting at the upgrade. Only the state of the
    sending partition shows that they have moved.
    """

    def __init__(
        self, calls: BackupCalls, new_copy: Callable[[PartitionId], PartitionCopy]
    ) -> None:
        self._calls = calls
        self._new_copy = new_copy
        self._senders: dict[PartitionId, _Progress] = {}

    async def possible_receivers(self, rows: pb.BackupCatalog) -> set[PartitionId]:
        """Returns the partitions of all queues if a letter may have moved since the last call."""
        routed = dead_letter_exchanges(rows)
        sending = {row.topic for row in rows.subscriptions if row.number in routed}
        senders: dict[PartitionId, _Progress] = {}

        async def read(place: PartitionId) -> None:
            with suppress(TopicNotFound):
                if not (await self._calls.inspect(place)).numbers_letters:
                    machine = await self._new_copy(place).read_state()
                    senders[place] = {
                        queue.subscription_id: (queue.next_dead_letter, queue.dead_letter_records)
                        for queue in machine.queues
                        if queue.next_dead_letter > 1
                    }

        places = places_of(topic for topic in rows.topics if topic.number in sending)
        await for_each(places, read, _SENDERS_AT_ONCE)
        earlier, self._senders = self._senders, senders
        # A sender that is no longer listed may have sent some before its deletion or upgrade.
        if all(senders.get(place) == earlier.get(place, {}) for place in {*earlier, *senders}):
            return set()
        queues = {row.topic for row in rows.subscriptions if row.kind == SUBSCRIPTION_KIND_QUEUE}
        return set(places_of(topic for topic in rows.topics if topic.number in queues))
