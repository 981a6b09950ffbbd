"""Goes once through the dead letters of a queue, from the oldest, and moves those that can move.

A letter that must wait does not hold up those for other destinations. For example, the letters 1, 2
and 4 are routed to the full queue A, and letter 3 to queue B:

    pass     step                       result
    first    send 1 to 4                3 is stored and leaves the queue; the others wait
    second   send 1                     A is still full
             skip 2 and 4               They are not read, since their route is known.
    third    send 1                     A has room again, and stores it
             send 2 and 4               Batches of letters that have waited grow quickly.

A letter thus ends up *stored* in a destination, *dropped*, *waiting* for the next pass, or *kept*.
A kept letter stays with its queue, and no pass sees it until it is resumed (kept_letters.py). That
happens to letters without a target, and to waiting ones that are too many.

Sets of letters are integers, in which bit n stands for the number `transit.first_number + n`. Each
step works on one series of letters, and passes its Transit along with such sets.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Iterable
from itertools import takewhile

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.letters import BATCH_RECORDS
from node.delivery.dead_letters.reading import GivenUp, next_batch
from node.delivery.dead_letters.sending import LetterSender, MissingTopic
from node.delivery.dead_letters.series_transits import SeriesTransits
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE
from node.delivery.dead_letters.transit import Outcome, Transit, is_outage, wait_reason
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.accounts.account import Cause
from node.partition.commands import DEAD_LETTERS_MAX
from node.partition.offset_bits import first_bit, range_bits
from node.partition.queues.rows import DeadLetters
from node.partition.queues.update import (
    DEFAULT_TARGET_PREFIX,
    DISCARDING_REASONS,
    DUE,
    LetterRoute,
)
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.fetching import Fetcher
from node.store.tiering.errors import NotCached

logger = logging.getLogger(__name__)

SERIES_MAX = 100
_RETRIED_GROWTH = 8  # Each batch of letters that have waited is this many times the previous one.

# Waiting letters beyond this many rows are kept instead, long before they would stop the queue.
WAITING_ROWS_MAX = 10_000
# This higher limit is for letters that a destination may have. It gets them again once resumed.
SENT_ROWS_MAX = 20_000


class LetterPass:
    """One pass, which can be continued when more letters have arrived, until it `has_ended`."""

    def __init__(
        self,
        leader: QueueLeader,
        transits: SeriesTransits,
        sender: LetterSender,
        *,
        router: PartitionRouter,
        fetcher: Fetcher,
        counters: NodeCounters,
    ) -> None:
        self._leader = leader
        self._letters = leader.queue.dead_letters
        self._progress = leader.dead_letters
        self._transits = transits
        self._sender = sender
        self._router = router
        self._catalog = router.catalog
        self._fetcher = fetcher
        self._counters = counters
        self.next_number = 0  # The pass has dealt with all letters below it.
        self.wait_reason = ""  # why the first letter that this pass has left behind must wait
        self.has_outage = False  # Some letter waits for a destination that is unavailable.
        self.has_ended = False  # The remaining letters are left to the next pass.
        self._retried_max = 1  # letters in the next batch of those that have waited
        self._missing_topic: RequestRefused | None = None  # The dead-letter topic does not exist.

    @property
    def can_move_more(self) -> bool:
        return not self.has_ended and self._missing_topic is None

    @property
    def has_room(self) -> bool:
        """Whether more letters could wait without being kept."""
        return len(self._letters) < SENT_ROWS_MAX

    async def move_present(self) -> None:
        """Continues the pass up to the letter that is the newest now."""
        end = self._letters.next_number
        while self.next_number < end and not (self.has_ended or self._leader.has_ended):
            try:
                if (step := self._choose_step()) is not None:
                    await step
            except (RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
                self._end("the queue's leader is changing", error)
            except NotCached as miss:
                try:
                    await self._fetcher.fetch(miss)
                except NotCached as error:
                    self._end("the remote store is unavailable", error)
            except (CorruptRow, CorruptEntry) as error:
                await self._router.repair(self._leader.local, error)
                self._end("they are being repaired", error)
            except RequestRefused as refused:
                self._end(wait_reason(refused), refused)

    # --- steps -----------------------------------------------------------------------------------

    def _choose_step(self) -> Awaitable[None] | None:
        """Returns the work for the next letters that have the same target. Returns None if it only
        had to skip letters or to end the pass."""
        first = self._letters.number_from(self.next_number)
        if first == self._letters.next_number:
            self.next_number = first
            return None
        transit, numbers = self._transits.enter(first)
        index = first - transit.first_number
        blocked, movable = transit.split_waiting()
        if (blocked >> index) & 1:
            self._skip(transit, index, blocked)
            return None
        _, row = next(self._letters.rows_from(first))
        route = self._route_of(row)
        topic_name = self._leader.settings().dead_letter_topic if route is None else ""
        later_rows = (row for _, row in self._letters.rows_from(first))
        rows = takewhile(lambda other: self._route_of(other) == route, later_rows)
        if topic_name and self._missing_topic:
            return self._wait_for_topic(self._missing_topic)
        if topic_name and first > self._letters.first_number:
            # A dead-letter topic takes a number for a repeat once it has stored a higher one.
            self.has_ended = True
            return None
        if not numbers:
            return self._begin_series(first)
        if route is None and not topic_name:
            return self._keep_or_discard(transit, rows, numbers[:DEAD_LETTERS_MAX])
        has_waited = bool((movable >> index) & 1)
        return self._move(transit, rows, numbers, route or topic_name, has_waited=has_waited)

    def _route_of(self, row: DeadLetters) -> LetterRoute | None:
        route = self._progress.route_of(row.first_number)
        is_for_activemq = route is None and row.reason.startswith(DEFAULT_TARGET_PREFIX)
        if is_for_activemq and not self._leader.settings().dead_letter_topic:
            return ACTIVEMQ_ROUTE
        return route

    def _skip(self, transit: Transit, letter_index: int, blocked: int) -> None:
        """Passes the `blocked` letters from this index on, up to the first one that may move."""
        count = first_bit(~(blocked | transit.gone) >> letter_index)
        skipped = blocked & range_bits(letter_index, count)
        is_unroutable = skipped & transit.unroutable
        obstacle = transit.no_route if is_unroutable else None
        self._advance(transit, Outcome(waiting=skipped, obstacle=obstacle))

    async def _wait_for_topic(self, refused: RequestRefused) -> None:
        """Passes all letters without reading them, and keeps those that are too many."""
        end = self._letters.next_number
        self.next_number = end
        self._note_wait(wait_reason(refused), refused)
        self._progress.note_attempted(end)
        if (first := self._letters.number_after_rows(WAITING_ROWS_MAX)) < end:
            await self._progress.record_kept(first, range_bits(0, end - first))

    async def _begin_series(self, first: int) -> None:
        if len(self._letters.occupied_series()) < SERIES_MAX:
            await self._progress.begin_series(first)
        else:
            self.has_ended = True

    async def _keep_or_discard(
        self, transit: Transit, rows: Iterable[DeadLetters], numbers: range
    ) -> None:
        """Handles letters whose queue has no dead-letter topic or exchange."""
        keeps_letters = self._progress.keeps_letters
        kept = 0
        dropped = 0
        for row in takewhile(lambda row: row.first_number < numbers.stop, rows):
            first = max(row.first_number, numbers.start)
            count = min(row.end_number, numbers.stop) - first
            bits = range_bits(first - transit.first_number, count)
            if keeps_letters and not _is_meant_to_go(row):
                kept |= bits
            else:
                dropped |= bits
        count = (kept | dropped).bit_count()
        self._counters.plain_dead_letters += min(count, self._letters.records)
        await self._record(transit, Outcome(dropped=dropped), kept)

    async def _move(
        self,
        transit: Transit,
        rows: Iterable[DeadLetters],
        numbers: range,
        target: LetterRoute | str,
        *,
        has_waited: bool,
    ) -> None:
        """Reads a batch, sends it to an exchange or to the named topic, and logs the outcome."""
        source = self._sender.active_source()
        count_max = None
        if has_waited:
            count_max = self._retried_max
            self._retried_max = min(count_max * _RETRIED_GROWTH, BATCH_RECORDS)
        batch = next_batch(self._leader.reader, rows, numbers, count_max)
        if not batch:
            self.has_ended = True
            return
        is_all_pending = self._is_all_pending(batch)
        try:
            outcome = await self._sender.send(source, batch, target, transit)
        except MissingTopic as missing:
            self._missing_topic = missing.refused
            self.next_number = transit.first_number  # The next step makes these letters wait.
            return
        route = None if isinstance(target, str) else target
        if route and is_all_pending and outcome.stored.bit_count() == len(batch):
            # The queue's next update removes them, and the pass need not wait for that.
            self._advance(transit, outcome)
            self._progress.note_stored(self.next_number)
            return
        if outcome.waiting:  # No write paces the reading of these letters.
            await self._sender.pace(batch)
        excess = self._excess(transit, outcome.waiting, route) if route else 0
        if excluded := self._excluded(transit, batch, outcome.dropped):
            await self._progress.record_kept(transit.first_number, excluded, are_refused=True)
        await self._record(transit, outcome, excess)

    def _is_all_pending(self, batch: list[GivenUp]) -> bool:
        """Returns whether the batch has every letter that is left to move, and none has waited.

        Any further batch then consists of letters from a later entry, so a leader that cannot
        commit any more does not go on sending.
        """
        if self._letters.wait_reason or batch[-1].number + 1 < self._letters.next_number:
            return False
        return self._progress.is_oldest_unstored(batch[0].number)

    def _excluded(self, transit: Transit, batch: list[GivenUp], dropped: int) -> int:
        """Returns the letters to keep among those that the filters of all destinations exclude,
        as ActiveMQ.DLQ does with messages that are not persistent."""
        if not (dropped and self._progress.keeps_by_default):
            return 0
        wanted = (one.number for one in batch if not _is_meant_to_go(one.row))
        return dropped & sum(1 << number - transit.first_number for number in wanted)

    def _excess(self, transit: Transit, waiting: int, route: LetterRoute) -> int:
        """Returns those of the waiting letters that the queue should keep instead."""
        if not (waiting and self._progress.keeps_by_default):
            return 0

        def beyond(row_count: int) -> int:
            first = self._letters.number_after_rows(row_count)
            count = max(0, first - transit.first_number)
            return waiting >> count << count

        unsent_max = 0 if route.end_number else WAITING_ROWS_MAX  # A former route is no target.
        return beyond(unsent_max) & ~transit.maybe_stored() | beyond(SENT_ROWS_MAX)

    # --- progress --------------------------------------------------------------------------------

    async def _record(self, transit: Transit, outcome: Outcome, kept: int) -> None:
        """Moves the pass beyond an outcome and the letters to be `kept`, and logs both."""
        oldest = transit.first_number
        begin = max(oldest, self.next_number)
        end = self._advance(transit, outcome, kept)
        if kept:
            await self._progress.record_kept(oldest, kept)
            transit.forget_routes(kept)
        if ended := outcome.stored | outcome.dropped:
            await self._progress.record_moved(oldest, ended, outcome.dropped)
        passed = range_bits(begin - oldest, end - begin)
        transit.gone |= passed & ~outcome.waiting | kept

    def _advance(self, transit: Transit, outcome: Outcome, kept: int = 0) -> int:
        """Moves the pass beyond these letters, and returns its new `next_number`."""
        passed = outcome.stored | outcome.dropped | outcome.waiting | kept
        self.next_number = transit.first_number + passed.bit_length()
        if outcome.obstacle is not None:
            self.has_outage |= any(map(is_outage, transit.obstacles.values()))
            self._note_wait(wait_reason(outcome.obstacle), outcome.obstacle)
        if outcome.waiting:
            self._progress.note_attempted(self.next_number)
        return self.next_number

    def _end(self, reason: str, error: Exception) -> None:
        self.has_ended = True
        self._note_wait(reason, error)

    def _note_wait(self, reason: str, error: Exception) -> None:
        if not (self.wait_reason or self._letters.wait_reason):
            names = self._leader.local.group_id, self._leader.queue.subscription_id
            logger.warning("group %d: dead letters of subscription %s wait: %s", *names, error)
        self.wait_reason = self.wait_reason or reason
        self.has_outage |= is_outage(error)
        self._progress.note_wait(self.wait_reason, is_outage=self.has_outage)


def _is_meant_to_go(row: DeadLetters) -> bool:
    """Returns whether a setting or a client has asked to remove these letters without a target."""
    if row.cause is Cause.REJECTION:
        return row.reason in DISCARDING_REASONS
    is_due = row.reason == DUE and not row.cause
    return is_due or row.cause in (Cause.TTL, Cause.LENGTH_LIMIT)
