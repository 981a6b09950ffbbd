"""Records the failures and cancellations of a stream's records, on the partition's leader.

The owner's node reports failures (retries.py), and gets back a *view* of the partition's table
(partition/stream_failures.py). Every record may fail again and again during an outage, so a report
reaches the log only if it gives a record up, or changes a count that matters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from cluster import features
from node.base.background.timing import QUICK_RETRY_S, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.stream.letters import StreamLetters, propose_change
from node.partition.accounts.account import Cause
from node.partition.machine import PartitionMachine
from node.partition.queues.update import SettlementOutcome
from node.partition.stream_failures import FAILING_MAX, FailingRecord, StreamFailures
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.subscription_settings import QueueSettings, queue_settings
from node.store.replica.local import LocalReplica
from node.v1 import stream_failures_pb2 as own

SKIPPED_MAX = 10_000  # records that wait for the position to pass them
# These bound the letters that wait for their topic. Further records are retried instead.
_LETTERS_MAX = 1_000
_LETTER_BYTES_MAX = 1 << 20
_RECOUNT_MS = 60_000  # A count that no limit needs is logged when it has doubled, or is this old.
_MOVE_S = 1.0  # A report waits this long for its dead letters.
_INFORM_S = 3.0  # The owner's node notices a cancellation with its next heartbeat.


class FailureLeader:
    """Serves `report` for stream sessions, and `cancel` for operators."""

    def __init__(self, router: PartitionRouter, letters: StreamLetters) -> None:
        self._router = router
        self._letters = letters
        # The cancellations that the owner's node has yet to see, by group and subscription.
        self._unseen: set[tuple[int, str]] = set()
        self.report = router.offer("partition.failures", self._report, changes=True, relays=True)

    async def cancel(
        self, local: LocalReplica, subscription_id: str, offsets: Sequence[int]
    ) -> list[SettlementOutcome]:
        """Skips records, and returns an outcome for each. Raises RequestRefused, and the errors of
        `propose`. A consumer that has already received a record may still process it."""
        await self._router.ensure_machine_version(local, features.STREAM_FAILURES)
        await local.group.read_index()
        machine = local.store.machine
        outcomes = {offset: _cancel_outcome(machine, subscription_id, offset) for offset in offsets}
        cancelled = [at for at, outcome in outcomes.items() if outcome is SettlementOutcome.SETTLED]
        if cancelled:
            _check_room(machine, subscription_id, cancelled)
            await propose_change(local, subscription_id, own.FailuresChange(cancelled=cancelled))
            await self._until_seen(local, subscription_id)
        return [outcomes[offset] for offset in offsets]

    async def _until_seen(self, local: LocalReplica, subscription_id: str) -> None:
        if subscription_id not in local.store.machine.positions.owners:
            return
        key = local.group_id, subscription_id
        self._unseen.add(key)
        try:
            await poll_until(lambda: key not in self._unseen, QUICK_RETRY_S, Deadline(_INFORM_S))
        finally:
            self._unseen.discard(key)

    async def _report(
        self, local: LocalReplica, request: own.ReportFailuresRequest
    ) -> own.FailuresView:
        subscription_id = request.subscription_id
        await self._router.ensure_machine_version(local, features.STREAM_FAILURES)
        subscription = self._router.catalog.subscription_by_id(subscription_id)
        if subscription is None:
            raise RequestRefused("NO_LEADER", "the leader does not know the subscription")
        settings = queue_settings(subscription.settings)
        if failures := _to_log(local, request, settings):
            change = own.FailuresChange(generation=request.generation, failures=failures)
            await propose_change(local, subscription_id, change)
        machine = local.store.machine
        if settings.dead_letter_topic and machine.failures.of(subscription_id).letters():
            await asyncio.wait([self._letters.move(local, subscription)], timeout=_MOVE_S)
        self._unseen.discard((local.group_id, subscription_id))
        return view_of(self._router, local, subscription_id)


def view_of(router: PartitionRouter, local: LocalReplica, subscription_id: str) -> own.FailuresView:
    """Returns what the owner's node must know. If the dead-letter topic is no longer set, the
    records that were given up are retried."""
    machine = local.store.machine
    failures = machine.failures.of(subscription_id)
    position = _position(machine, subscription_id)
    view = own.FailuresView(version=failures.version, position=position, skipped=failures.skipped)
    subscription = router.catalog.subscription_by_id(subscription_id)
    has_target = subscription is None or queue_settings(subscription.settings).dead_letter_topic
    for offset, row in failures.failing.items():
        attempts = row.history.failed_attempts
        view.failing.add(offset=offset, failed_attempts=attempts, failed_at_ms=row.failed_at_ms)
        if row.letter_number and has_target:
            view.letters.append(offset)
    return view


def _position(machine: PartitionMachine, subscription_id: str) -> int:
    stored = machine.positions.get(subscription_id)
    return 0 if stored is None else stored.position


def _to_log(
    local: LocalReplica, request: own.ReportFailuresRequest, settings: QueueSettings
) -> list[own.Failure]:
    """Returns the failures that must be logged. Those that give their record up have a cause."""
    machine = local.store.machine
    known = machine.failures.of(request.subscription_id)
    position = _position(machine, request.subscription_id)
    now_ms = local.store.stamp().wall_time_ms
    room = _LetterRoom(known, position)
    failures = []
    for reported in request.failures:
        offset = reported.offset
        row = known.failing.get(offset)
        is_given_up = row and row.letter_number and settings.dead_letter_topic
        is_done = offset < position or offset in known.skipped or is_given_up
        if is_done or offset >= machine.stable_offset:
            continue
        failure = own.Failure(
            offset=offset, failed_attempts=reported.failed_attempts, reason=reported.reason
        )
        is_last = 0 < settings.failed_attempts_max <= reported.failed_attempts
        if settings.dead_letter_topic and (reported.cause or is_last) and room.take(reported):
            failure.cause = reported.cause or Cause.DELIVERY_LIMIT
            failure.headers = reported.headers
        elif row is not None and not _is_outdated(row, failure, settings, now_ms):
            continue
        failures.append(failure)
    return _among_first(known, failures)


def _is_outdated(
    row: FailingRecord, failure: own.Failure, settings: QueueSettings, now_ms: int
) -> bool:
    logged = row.history.failed_attempts
    if failure.failed_attempts <= logged:
        return False
    if row.letter_number or failure.failed_attempts <= settings.failed_attempts_max:
        return True
    return failure.failed_attempts >= 2 * logged or now_ms - row.failed_at_ms >= _RECOUNT_MS


def _among_first(known: StreamFailures, failures: list[own.Failure]) -> list[own.Failure]:
    """Leaves out the failures for which the table would keep no row."""
    retried = (failure.offset for failure in failures if not failure.cause)
    first = set(sorted({*known.failing, *retried})[:FAILING_MAX])
    return [failure for failure in failures if failure.cause or failure.offset in first]


class _LetterRoom:
    """Counts how many more records a subscription may give up. The one at its position always may,
    since nothing else would make room."""

    def __init__(self, known: StreamFailures, position: int) -> None:
        letters = known.letters()
        self._position = position
        self._records = min(_LETTERS_MAX, SKIPPED_MAX - len(known.skipped)) - len(letters)
        self._bytes = _LETTER_BYTES_MAX - sum(len(row.headers) for row in letters)

    def take(self, failure: own.Failure) -> bool:
        self._records -= 1
        self._bytes -= len(failure.headers)
        return min(self._records, self._bytes) >= 0 or failure.offset == self._position


def _cancel_outcome(
    machine: PartitionMachine, subscription_id: str, offset: int
) -> SettlementOutcome:
    known = machine.failures.of(subscription_id)
    if offset < _position(machine, subscription_id) or offset in known.skipped:
        return SettlementOutcome.ALREADY_SETTLED
    is_stored = offset < machine.stable_offset and machine.live_offset(offset) == offset
    if is_stored or offset in known.failing:  # A consumer may retry what retention has removed.
        return SettlementOutcome.SETTLED
    return SettlementOutcome.NOT_FOUND


def _check_room(machine: PartitionMachine, subscription_id: str, offsets: Iterable[int]) -> None:
    waiting = {*machine.failures.of(subscription_id).skipped, *offsets}
    position = _position(machine, subscription_id)
    while position in waiting:
        waiting.remove(position)
        position += 1
    if len(waiting) > SKIPPED_MAX:
        text = f"a partition can skip {SKIPPED_MAX} records ahead of the position; seek instead"
        raise RequestRefused("QUOTA", text)
