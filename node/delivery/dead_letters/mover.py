"""Moves the records that a queue has given up to its dead-letter topic or through its exchange.

The source's log gives each dead letter a number before anything else happens. The leader then reads
a batch, resolves its destinations, stores it in each of them, and settles it. A destination
remembers the numbers of each source, so any leader can continue and a repeat is not stored.

Each *pass* begins with the oldest letter. It goes on past routed letters that must wait, and takes
up new ones until the next pass is due. A later pass offers each destination a single letter first,
and reads the others only if that one is stored or the routes may have changed.

If all letters have been routed and stored, the pass also takes up new ones while the log has yet to
record that. A steady flow of letters then needs no entries of its own to settle them.

Letters without a target become *kept* letters (kept_letters.py). So do waiting ones that are too
many for the rows in transit. Those are resumed when they may be able to move.

In sets of letters, such as those of an Outcome, bit n stands for the number of the oldest letter of
their series (letter_series.py) plus n.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import takewhile

from cluster import features
from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.counters import NodeCounters
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import mapped
from node.delivery.dead_letters.conversion import due_message, routed_letter, topic_records
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.dead_letters.letters import BATCH_RECORDS, numbered_by, retry_after_s
from node.delivery.dead_letters.owed import OwedCopies
from node.delivery.dead_letters.reading import GivenUp, next_batch
from node.delivery.dead_letters.routes import Destination, RoutedLetter, RoutePlan
from node.delivery.dead_letters.storing import LetterStore, TargetPartition
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE, RouteDigest, digest_of
from node.delivery.dead_letters.transit import DestinationKey, Outcome, Transit, wait_reason
from node.delivery.kafka_groups.configs import group_settings
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.accounts.account import Cause
from node.partition.commands import DEAD_LETTERS_MAX, DeadLetterOrigin
from node.partition.offset_bits import first_bit, range_bits
from node.partition.queues.rows import DeadLetters
from node.partition.queues.update import (
    DEFAULT_TARGET_PREFIX,
    DISCARDING_REASONS,
    DUE,
    LetterCopies,
    LetterRoute,
)
from node.store.metadata.copies import is_inert
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.restore.apply import hidden_shared_count
from node.store.metadata.restore.commands import restore_of
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.kafka_configs import GROUP_LETTERS_CONFIG, takes_group_letters
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica.fetching import Fetcher
from node.store.tiering.errors import NotCached
from quorumq.v1.queues_pb2 import DeathOrigin

logger = logging.getLogger(__name__)

# A series ends this far behind its oldest letter, because destinations keep a bit for each number.
SERIES_LETTERS_MAX = 100_000
SERIES_MAX = 100

# Waiting letters are routed again after any change of the catalog, but only at this average rate.
_REROUTED_PER_S = 100
_RETRIED_GROWTH = 8  # Each batch of letters that have waited is this many times the previous one.
_ASK_TIMEOUT_S = 10.0

# Waiting letters beyond this many rows are kept instead, long before they would stop the queue.
WAITING_ROWS_MAX = 10_000
# This higher limit is for letters that a destination may have. It gets them again once resumed.
SENT_ROWS_MAX = 20_000
_RESUME_EVERY_S = 60.0  # at most, while the routes are unchanged and other letters wait


@dataclass(eq=False)
class DeadLetterMover:
    """Runs a task for each queue that this node leads and that has dead letters.

    `names_of` returns the namespace and the name of the queue that has a subscription id. `admit`
    takes the names of a subscription, its topic and its dead-letter topic. The letters wait while
    it raises RequestRefused.
    """

    router: PartitionRouter
    store: LetterStore
    exchanges: DeadLetterRouter
    names_of: Callable[[str], tuple[str, str] | None]
    tasks: TaskGroup
    counters: NodeCounters
    admit: Callable[[str, str, str], None]

    def __post_init__(self) -> None:
        self._moving = KeyedTasks(self.tasks, "dead letters")

    def move(self, leader: QueueLeader) -> None:
        """Starts moving the queue's dead letters, until none are left or its leader ends."""
        leader.dead_letters.note_arrival()
        self._moving.start(leader, lambda: _QueueMover(self, leader).run())


@dataclass(slots=True)
class _Pass:
    """Tracks one pass. It has dealt with all letters below `next_number`."""

    next_number: int = 0
    retried_max: int = 1  # letters in the next batch of those that have waited
    wait_reason: str = ""
    has_ended: bool = False
    missing_topic: RequestRefused | None = None  # The dead-letter topic does not exist.


class _QueueMover:
    """Moves the dead letters of one queue in one partition."""

    def __init__(self, node: DeadLetterMover, leader: QueueLeader) -> None:
        self._node = node
        self._catalog = node.router.catalog
        self._leader = leader
        self._letters = leader.queue.dead_letters
        self._fetcher = Fetcher()
        self._transits: dict[int, Transit] = {}  # by the first number of their series
        self._transit = Transit()  # of the present batch; all have the same `obstacles`
        # The route and the catalog's version when the transits last forgot their routes.
        self._routed_with: object = None
        self._routed_version = 0
        self._rerouting = Deadline(0)
        self._resuming = Deadline(0)
        self._digests: dict[tuple[int, LetterRoute], RouteDigest] = {}  # only the latest
        self._pass = _Pass()

    async def run(self) -> None:
        progress = self._leader.dead_letters
        failures = 0
        while self._letters and not self._leader.has_ended:
            oldest = self._letters.first_number
            self._pass = _Pass()
            self._transit.obstacles.clear()
            if self._letters.wait_reason:
                self._review_routes()
            else:
                self._transits.clear()
            await self._move_present()
            await self._move_while_recording()
            if self._pass.wait_reason and not self._resuming.left_s():
                await self._resume_kept()
            progress.note_wait(self._pass.wait_reason)
            if self._letters.first_number > oldest:
                failures = 0
            if self._pass.wait_reason:
                failures += 1
                await self._move_arrivals(Deadline(retry_after_s(failures)))
        progress.note_wait("")

    def _review_routes(self) -> None:
        """Has the next pass read the waiting letters again if they may have other destinations."""
        in_use = {series.first_number for series in self._letters.occupied_series()}
        self._transits = {key: one for key, one in self._transits.items() if key in in_use}
        if self._routed_version == self._catalog.version:
            return
        route = self._leader.dead_letters.route_of(self._letters.first_number) or ACTIVEMQ_ROUTE
        routed_with = self._leader.settings(), self._digest(route)
        if routed_with != self._routed_with:
            self._resuming = Deadline(0)
        if routed_with != self._routed_with or not self._rerouting.left_s():
            self._routed_with = routed_with
            self._routed_version = self._catalog.version
            self._rerouting = Deadline(self._letters.records / _REROUTED_PER_S)
            for transit in self._transits.values():
                transit.forget_routes()

    async def _resume_kept(self) -> None:
        """Gives each kept letter another attempt, since its route need not be that of the letters
        that wait. Once none waits, the queue's leader resumes them by itself."""
        progress = self._leader.dead_letters
        if self._pass.has_ended or self._pass.missing_topic or not progress.can_resume:
            return
        kept = self._leader.queue.kept_letters
        pause_s = max(_RESUME_EVERY_S, kept.records / _REROUTED_PER_S)
        for letters in kept.resumptions(list(kept), self._leader.queue.context.segments):
            if len(self._letters) >= SENT_ROWS_MAX or self._pass.has_ended:
                break
            await progress.record_resumed(letters)
            await self._move_present()
        self._resuming = Deadline(pause_s)

    def _digest(self, route: LetterRoute) -> RouteDigest:
        key = self._catalog.version, route
        if key not in self._digests:
            namespace, _ = self._node.names_of(self._leader.queue.subscription_id) or ("", "")
            self._digests = {key: digest_of(self._catalog, namespace, route)}
        return self._digests[key]

    async def _move_arrivals(self, retry: Deadline) -> None:
        """Continues the pass with new letters, until the next pass is due at `retry`."""
        progress = self._leader.dead_letters
        while not self._pass.has_ended and await progress.await_letter(
            self._pass.next_number, retry
        ):
            await self._move_present()
        await asyncio.sleep(retry.left_s())

    async def _move_while_recording(self) -> None:
        """Continues the pass with new letters, until the log has settled the stored ones."""
        progress = self._leader.dead_letters
        while not self._pass.has_ended and await progress.arrives_while_recording(
            self._pass.next_number
        ):
            await self._move_present()
        await progress.record_stored()

    async def _move_present(self) -> None:
        """Continues the pass up to the letter that is the newest now."""
        end = self._letters.next_number
        while self._pass.next_number < end and not (self._pass.has_ended or self._leader.has_ended):
            try:
                await self._activate_keeping()
                await self._move_batch()
            except (RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
                self._end_pass("the queue's leader is changing", error)
            except NotCached as miss:
                try:
                    await self._fetcher.fetch(miss)
                except NotCached as error:
                    self._end_pass("the remote store is unavailable", error)
            except (CorruptRow, CorruptEntry) as error:
                await self._node.router.repair(self._leader.local, error)
                self._end_pass("they are being repaired", error)
            except RequestRefused as refused:
                self._end_pass(wait_reason(refused), refused)

    async def _activate_keeping(self) -> None:
        """Raises the partition's machine version, which a shared group does only on demand."""
        if self._catalog.counters.machine_version >= features.KEPT_LETTERS:
            await self._node.router.ensure_machine_version(
                self._leader.local, features.KEPT_LETTERS
            )

    def _end_pass(self, reason: str, error: Exception) -> None:
        self._pass.has_ended = True
        self._note_wait(reason, error)

    def _note_wait(self, reason: str, error: Exception) -> None:
        if not (self._pass.wait_reason or self._letters.wait_reason):
            names = self._leader.local.group_id, self._leader.queue.subscription_id
            logger.warning("group %d: dead letters of subscription %s wait: %s", *names, error)
        self._pass.wait_reason = self._pass.wait_reason or reason
        self._leader.dead_letters.note_wait(self._pass.wait_reason)

    async def _move_batch(self) -> None:
        """Moves the next letters that have the same target. Raises RequestRefused."""
        first = self._letters.number_from(self._pass.next_number)
        if first == self._letters.next_number:
            self._pass.next_number = first
            return
        numbers = self._enter_series(first)
        oldest = self._transit.first_number
        blocked, movable = self._transit.split_waiting()
        if (blocked >> (first - oldest)) & 1:
            self._skip(first - oldest, blocked)
            return
        _, row = next(self._letters.rows_from(first))
        route = self._route_of(row)
        topic_name = self._leader.settings().dead_letter_topic if route is None else ""
        # A dead-letter topic takes a number for a repeat once it has stored a higher one.
        if topic_name and self._pass.missing_topic:
            await self._wait_for_topic(self._pass.missing_topic)
            return
        if topic_name and first > self._letters.first_number:
            self._pass.has_ended = True
            return
        if not numbers:
            await self._begin_series(first)
            return
        later_rows = (row for _, row in self._letters.rows_from(first))
        rows = takewhile(lambda other: self._route_of(other) == route, later_rows)
        if route is None and not topic_name:
            await self._keep_or_discard(rows, numbers[:DEAD_LETTERS_MAX])
            return
        source = self._active_source()
        count_max = None
        has_waited = (movable >> (first - oldest)) & 1
        if has_waited:
            count_max = self._pass.retried_max
            self._pass.retried_max = min(count_max * _RETRIED_GROWTH, BATCH_RECORDS)
        batch = next_batch(self._leader.reader, rows, numbers, count_max)
        if not batch:
            self._pass.has_ended = True
            return
        is_all_pending = self._is_all_pending(batch)
        outcome = await self._send(source, batch, route or topic_name)
        if route and is_all_pending and outcome.kept.bit_count() == len(batch):
            self._advance(outcome)
            self._leader.dead_letters.note_stored(self._pass.next_number)
            return
        if outcome.waiting:  # No write paces the reading of these letters.
            read_bytes = sum(len(one.data) for one in batch)
            await self._node.exchanges.copies.reserve(read_bytes)
        excess = self._excess(outcome.waiting, route) if route else 0
        if excluded := self._excluded(batch, outcome.dropped):
            oldest = self._transit.first_number
            await self._leader.dead_letters.record_kept(oldest, excluded, are_refused=True)
        await self._record(outcome, excess)

    def _is_all_pending(self, batch: list[GivenUp]) -> bool:
        """Returns whether the batch has every letter that is left to move, and none has waited.

        Any further batch then consists of letters from a later entry, so a leader that cannot
        commit any more does not go on sending.
        """
        if self._letters.wait_reason or batch[-1].number + 1 < self._letters.next_number:
            return False
        return self._leader.dead_letters.is_oldest_unstored(batch[0].number)

    async def _wait_for_topic(self, refused: RequestRefused) -> None:
        """Passes all letters without reading them, and keeps those that are too many."""
        progress = self._leader.dead_letters
        end = self._letters.next_number
        self._pass.next_number = end
        self._note_wait(wait_reason(refused), refused)
        progress.note_attempted(end)
        if (first := self._letters.number_after_rows(WAITING_ROWS_MAX)) < end:
            await progress.record_kept(first, range_bits(0, end - first))

    def _excluded(self, batch: list[GivenUp], dropped: int) -> int:
        """Returns the letters to keep among those that the filters of all destinations exclude,
        as ActiveMQ.DLQ does with messages that are not persistent."""
        if not (dropped and self._leader.dead_letters.keeps_by_default):
            return 0
        wanted = (one.number for one in batch if not _is_meant_to_go(one.row))
        return dropped & sum(1 << number - self._transit.first_number for number in wanted)

    def _excess(self, waiting: int, route: LetterRoute) -> int:
        """Returns those of the waiting letters that the queue should keep instead."""
        if not (waiting and self._leader.dead_letters.keeps_by_default):
            return 0
        transit = self._transit

        def beyond(row_count: int) -> int:
            first = self._letters.number_after_rows(row_count)
            count = max(0, first - transit.first_number)
            return waiting >> count << count

        unsent_max = 0 if route.end_number else WAITING_ROWS_MAX  # A former route is no target.
        return beyond(unsent_max) & ~transit.maybe_stored() | beyond(SENT_ROWS_MAX)

    def _enter_series(self, first: int) -> range:
        """Selects the Transit of a letter. Returns the numbers from it on that its series takes."""
        start = self._letters.series_of(first).first_number
        oldest = self._letters.number_from(start)
        if start not in self._transits:
            self._transits[start] = Transit(obstacles=self._transit.obstacles)
        self._transit = self._transits[start]
        self._transit.forget_below(oldest)
        later_starts = [
            one.first_number for one in self._letters.series if one.first_number > first
        ]
        return range(first, min([oldest + SERIES_LETTERS_MAX, *later_starts]))

    async def _begin_series(self, first: int) -> None:
        if len(self._letters.occupied_series()) < SERIES_MAX:
            await self._leader.dead_letters.begin_series(first)
        else:
            self._pass.has_ended = True

    def _skip(self, letter_index: int, blocked: int) -> None:
        """Passes the `blocked` letters from this index on, up to the first one that may move."""
        count = first_bit(~(blocked | self._transit.gone) >> letter_index)
        skipped = blocked & range_bits(letter_index, count)
        is_unroutable = skipped & self._transit.unroutable
        obstacle = self._transit.no_route if is_unroutable else None
        self._advance(Outcome(waiting=skipped, obstacle=obstacle))

    def _route_of(self, row: DeadLetters) -> LetterRoute | None:
        route = self._leader.dead_letters.route_of(row.first_number)
        is_for_activemq = route is None and row.reason.startswith(DEFAULT_TARGET_PREFIX)
        if is_for_activemq and not self._leader.settings().dead_letter_topic:
            return ACTIVEMQ_ROUTE
        return route

    async def _record(self, outcome: Outcome, staying: int = 0) -> None:
        """Logs an outcome, and that the queue keeps the `staying` letters."""
        oldest = self._transit.first_number
        begin = max(oldest, self._pass.next_number)
        self._advance(outcome)
        self._pass.next_number = max(self._pass.next_number, oldest + staying.bit_length())
        if staying:
            await self._leader.dead_letters.record_kept(oldest, staying)
            self._transit.forget_routes(staying)
        if ended := outcome.kept | outcome.dropped:
            await self._leader.dead_letters.record_moved(oldest, ended, outcome.dropped)
        passed = range_bits(begin - oldest, self._pass.next_number - begin)
        self._transit.gone |= passed & ~outcome.waiting | staying

    def _advance(self, outcome: Outcome) -> None:
        """Moves the pass beyond the letters of an outcome."""
        passed = outcome.kept | outcome.dropped | outcome.waiting
        self._pass.next_number = self._transit.first_number + passed.bit_length()
        if outcome.obstacle is not None:
            self._note_wait(wait_reason(outcome.obstacle), outcome.obstacle)
        if outcome.waiting:
            self._leader.dead_letters.note_attempted(self._pass.next_number)

    async def _keep_or_discard(self, rows: Iterable[DeadLetters], numbers: range) -> None:
        """Handles letters whose queue has no dead-letter topic or exchange."""
        keeps_letters = self._leader.dead_letters.keeps_letters
        staying = 0
        dropped = 0
        for row in takewhile(lambda row: row.first_number < numbers.stop, rows):
            first = max(row.first_number, numbers.start)
            count = min(row.end_number, numbers.stop) - first
            bits = range_bits(first - self._transit.first_number, count)
            if keeps_letters and not _is_meant_to_go(row):
                staying |= bits
            else:
                dropped |= bits
        count = (staying | dropped).bit_count()
        self._node.counters.plain_dead_letters += min(count, self._letters.records)
        await self._record(Outcome(dropped=dropped), staying)

    async def _send(
        self, source: Topic, batch: list[GivenUp], target: LetterRoute | str
    ) -> Outcome:
        leader = self._leader
        source_id = numbered_by(self._node.router, leader.local, source)
        if slot := self._letters.series_of(batch[0].number).slot:
            source_id += f" slot {slot}"
        origin = DeadLetterOrigin(
            source_id,
            leader.local.partition,
            leader.queue.subscription_id,
            self._transit.first_number,
        )
        if (served := held_for(self._catalog, source.name)) is not None:
            return await self._to_served_topic(served, origin, batch)
        if isinstance(target, str):
            return await self._to_topic(source, target, origin, batch)
        return await self._through_exchange(source, target, origin, batch)

    async def _to_topic(
        self, source: Topic, name: str, origin: DeadLetterOrigin, batch: list[GivenUp]
    ) -> Outcome:
        node = self._node
        try:
            target = await node.router.topic(name, None, Deadline(_ASK_TIMEOUT_S))
        except RequestRefused as refused:
            if refused.reason != "TOPIC_NOT_FOUND" or not self._leader.dead_letters.keeps_letters:
                raise
            self._pass.missing_topic = refused
            return Outcome()
        subscription = self._catalog.subscription_by_id(origin.subscription_id)
        if subscription is not None:
            node.admit(subscription.name, source.name, target.name)
        # A repeat is recognized only by the same partition, so added ones are not used.
        partition = TargetPartition(target.group_ids[origin.partition % target.initial_partitions])
        queue = subscription.name if subscription else ""
        are_bare = self._check_group_configs(source, queue, target)
        records = topic_records(source.name, origin.partition, queue, batch, are_bare=are_bare)
        stored_below = (await node.store.store(partition, origin, batch_of(records))).next_number
        count = min(stored_below - origin.number, len(records))
        node.counters.plain_dead_letters += count
        return Outcome(kept=range_bits(0, count))

    def _check_group_configs(self, source: Topic, queue: str, target: Topic) -> bool:
        """Returns whether a share group wants its letters without their records. Raises
        RequestRefused while its dead-letter topic is closed to share groups."""
        group = group_settings(self._catalog, queue)
        if group.errors_deadletterqueue_topic_name != target.name:
            return False
        stored = stored_group(self._catalog, queue)
        if stored is None or source.name not in stored.topics:
            return False  # The queue only has the same name as the group.
        if not takes_group_letters(target.settings):
            text = f"the dead-letter topic has {GROUP_LETTERS_CONFIG}=false"
            raise RequestRefused("OPERATION_CONFLICT", text)
        return not group.errors_deadletterqueue_copy_record_enable

    async def _to_served_topic(
        self, name: str, origin: DeadLetterOrigin, batch: list[GivenUp]
    ) -> Outcome:
        """Moves the due records of a holding queue. They wait while a queue is full."""
        topic = await self._node.router.topic(name, None, Deadline(_ASK_TIMEOUT_S))
        letters = await self._converted(batch, origin, due_message)
        bits = sum(1 << letter_index for letter_index in letters)
        key = DestinationKey(topic.topic_id)
        plan = RoutePlan(self._catalog, namespace_of(name), DEFAULT_EXCHANGE, letters)
        plan.destinations[key] = Destination(None, topic, bits)
        if await self._node.exchanges.copies.store_all(plan, origin, self._transit):
            raise RequestRefused("QUOTA", f"a queue of topic {topic.name} is full")
        if key in self._transit.obstacles:
            raise self._transit.obstacles[key]
        return Outcome(kept=bits)

    async def _through_exchange(
        self, source: Topic, route: LetterRoute, origin: DeadLetterOrigin, batch: list[GivenUp]
    ) -> Outcome:
        names = self._node.names_of(origin.subscription_id)
        subscription = self._catalog.subscription_by_id(origin.subscription_id)
        if names is None or subscription is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
        namespace, queue = names
        if source.restored_by and self._is_being_restored(namespace, source):
            raise RequestRefused("OPERATION_CONFLICT", "some queues are not restored yet")
        settings = self._leader.settings()
        machine = self._leader.local.store.machine
        # Letters from before an upgrade are deduplicated by id instead of by number, and go first.
        unnumbered_end = self._letters.first_number + machine.origins.unnumbered(
            machine.machine_version, self._leader.queue
        )
        unnumbered = [one for one in batch if one.number < unnumbered_end]
        death_origin = DeathOrigin(
            topic=source.name, subscription=subscription.name, partition=origin.partition
        )

        def convert(given_up: GivenUp) -> RoutedLetter:
            letter = routed_letter(given_up, queue, death_origin, settings, route)
            if unnumbered:  # Earlier releases give a letter the same id.
                prefix = f"{origin.topic_id}/{origin.partition}/{origin.subscription_id}"
                letter.record.dedup_id = f"{prefix}/{given_up.number}"
            return letter

        letters = await self._converted(unnumbered or batch, origin, convert)
        plan = RoutePlan(self._catalog, namespace, route.exchange, letters)
        plan.must_arrive = settings.is_at_least_once or self._leader.dead_letters.keeps_letters
        plan.uses_publisher = bool(unnumbered)
        former_sources = {queue: sum(1 << index for index in letters)} if route.end_number else {}
        await self._node.exchanges.resolve(plan, former_sources)
        if plan.must_arrive:
            return await self._route_owed(plan, route, origin)
        return await self._node.exchanges.route(plan, origin, self._transit)

    async def _route_owed(
        self, plan: RoutePlan, route: LetterRoute, origin: DeadLetterOrigin
    ) -> Outcome:
        """Makes an attempt, and logs the destinations of the letters that must wait.

        It also logs them before it sends anything. The next leader could not otherwise tell that a
        copy went to a queue which has been deleted since.
        """
        recorded = self._letters.series_of(origin.number).copies_from(origin.number)
        owed = OwedCopies(plan, recorded, lambda: self._digest(route).exchanges)
        owed.mark_plan()
        await self._record_copies(origin, owed.changes(self._transit, owed.unrecorded()))
        if self._leader.has_ended:
            raise RequestRefused("NO_LEADER", "the queue's leader is changing")
        outcome = await self._node.exchanges.route(plan, origin, self._transit)
        await self._record_copies(origin, owed.changes(self._transit, outcome.waiting))
        return outcome

    async def _record_copies(self, origin: DeadLetterOrigin, copies: list[LetterCopies]) -> None:
        if copies:
            await self._leader.dead_letters.record_copies(origin.number, copies)

    async def _converted(
        self,
        batch: list[GivenUp],
        origin: DeadLetterOrigin,
        convert: Callable[[GivenUp], RoutedLetter],
    ) -> dict[int, RoutedLetter]:
        letters = await self._node.exchanges.copies.work().run(mapped(convert, batch))
        indexes = (given_up.number - origin.number for given_up in batch)
        return dict(zip(indexes, letters, strict=True))

    def _active_source(self) -> Topic:
        """Returns the queue's topic. Raises RequestRefused unless it may send letters."""
        topic = self._catalog.topic(self._leader.local.topic)
        if topic is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
        if is_inert(topic):
            # An operator removes the exchange of a copy so that its letters never go there.
            self._leader.dead_letters.forget_former_route()
            text = f"{topic.name} is an inert copy; see `quorumq topic activate`"
            raise RequestRefused("OPERATION_CONFLICT", text)
        return topic

    def _is_being_restored(self, namespace: str, source: Topic) -> bool:
        """Returns whether the source's restore still has hidden queues, which are on no route."""
        return hidden_shared_count(self._catalog, source) > 0 or any(
            other.is_hidden and restore_of(other) == restore_of(source)
            for other in self._catalog.topics_in(namespace)
        )


def _is_meant_to_go(row: DeadLetters) -> bool:
    """Returns whether a setting or a client has asked to remove these letters without a target."""
    if row.cause is Cause.REJECTION:
        return row.reason in DISCARDING_REASONS
    is_due = row.reason == DUE and not row.cause
    return is_due or row.cause in (Cause.TTL, Cause.LENGTH_LIMIT)
