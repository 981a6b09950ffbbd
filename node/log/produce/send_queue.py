"""Sends the produced batches of one partition to its leader, in their order of arrival.

An attempt is one proposal of a batch on this node, or one transmission to another node. All
attempts in flight went to the same leader in the same term. When the leader changes or an attempt
has to be retried, sending pauses until every attempt has ended. The retries then go first, in their
original order. Otherwise a later record could be stored first, and a producer's sequence would have
a gap. While the partition has no leader, batches wait until their deadlines.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf

from cluster.api import Leadership, ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import Engine
from node.base.counters import NodeCounters
from node.base.records.batches import divide
from node.base.rpc.errors import ReadOnly, RequestRefused, of_reply, reason_of, refused_of
from node.base.work.steps import Steps, completed
from node.log.produce.batch import Budget, Checked, ProducedBatch, State
from node.log.produce.links import Links
from node.log.produce.overflow import AppendGate, overflow_of
from node.log.produce.parked import ParkedAppends
from node.log.produce.split_answer import SplitAnswer, combined_answer
from node.partition import commands
from node.partition.append_runs import run_places, sequence_at
from node.partition.commands import Appended, AppendedInPart
from node.store.metadata.partition_router import PartitionRouter, topic_deleted
from node.store.metadata.shared.model import FIRST_INSTANCE_ID
from node.store.replica import codec
from node.store.replica.instance_group import propose_commands
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import wire_pb2 as wire
from quorumq.errors import TRY_AGAIN, QuorumqError, Unreachable, unfinished
from quorumq.v1 import errors_pb2 as pb

# Runs the steps, at once or over several iterations of the event loop. They must not raise.
Pace = Callable[[Steps[None]], None]

_RETRY_S = 0.02
# This limits one iteration of the event loop, since many batches may have waited for a leader.
SENT_AT_ONCE_MAX = 100
# Parts of this size are sent one at a time, so that replicas apply them in separate iterations.
_PACED_RECORDS_MIN = 1_000
_SENT_BYTES_AT_ONCE = 1 << 20
# This is how long to wait for replies from the former leader. It matters only if that node is cut
# off: a dead node's connection breaks, and a node that hands over replies immediately.
_FORMER_LEADER_S = 1.0
# A parked instance is loaded for a batch that follows another this soon, since more will come.
_BUSY_S = 0.1

# These refusals prove that no earlier attempt has stored the batch either.
_PROVES_NOT_STORED = frozenset(
    {"SEQUENCE_GAP", "EXPECTED_OFFSET", "DEDUP_FULL", "QUOTA", "STALE_PARTITIONS"}
)


@dataclass(frozen=True, slots=True)
class SendContext:
    """Holds the services of a node that all its send queues use, and the limit of each queue."""

    router: PartitionRouter
    links: Links
    engine: Engine
    disk: DiskRoom
    counters: NodeCounters
    queue_bytes_max: int
    gate: AppendGate
    has_room: AppendGate  # It returns False where `gate` would refuse, and dead-letters nothing.
    parked: ParkedAppends
    pace: Pace


class SendQueue:
    """`budget` counts the unfinished batches. `became_idle` is called when the queue is empty and
    can be discarded."""

    def __init__(
        self, group_id: int, node: SendContext, became_idle: Callable[[SendQueue], None]
    ) -> None:
        self.group_id = group_id
        self.budget = Budget(bytes_max=node.queue_bytes_max)
        self._node = node
        self._router = node.router
        self._became_idle = became_idle
        self._queued: OrderedDict[ProducedBatch, None] = OrderedDict()
        # These are in the order of sending. A batch that awaits a retry stays here as QUEUED until
        # no attempt is in flight.
        self._sent: dict[ProducedBatch, None] = {}
        self._in_flight = 0  # the batches of `_sent` whose state is SENT
        self._sent_to: Leadership = (0, 0)
        self._leader_hint: tuple[Leadership | None, pb.Leader | None] = (None, None)
        self._is_leaderless = False
        self._retry: asyncio.Handle | None = None  # Sending pauses while this is set.
        self._former_leader_timer: asyncio.TimerHandle | None = None
        self._expiry: asyncio.Handle | None = None
        self._expiry_at = 0.0  # uvloop's handle of an imminent timer has no `when`.
        # A batch that has begun before this time of the event loop loads a parked instance.
        self._busy_until = -inf if group_id >= FIRST_INSTANCE_ID else inf
        self._loop = asyncio.get_running_loop()

    @property
    def waiting(self) -> int:
        """Returns the number of batches that have no attempt in flight."""
        return len(self._queued) + len(self._sent) - self._in_flight

    def add(self, batch: ProducedBatch) -> None:
        self.budget.take(batch.size)
        self._queued[batch] = None
        if self._is_leaderless:
            self._node.counters.held_requests += 1
        if self._expiry is None or batch.answer_by < self._expiry_at:
            self._expire_at(batch.answer_by)
        self.pump()

    def drop(self, batch: ProducedBatch) -> None:
        """Withdraws a batch whose caller has left, unless it is in flight."""
        if batch.state is State.QUEUED:
            self._finish(batch, None)
            self._release_if_empty()

    def expire(self, batch: ProducedBatch) -> None:
        """Moves the deadline of a batch to now."""
        batch.answer_by = self._loop.time()
        self._expire_at(batch.answer_by)

    def leadership_changed(self) -> None:
        """Resumes sending after a possible change of the leader."""
        if self._awaits_former_leader():
            self._abandon_attempts(only_repeatable=True)
            if self._in_flight and self._former_leader_timer is None:
                self._former_leader_timer = self._loop.call_later(
                    _FORMER_LEADER_S, self._former_leader_timed_out
                )
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        self.pump()

    def _awaits_former_leader(self) -> bool:
        """Returns whether attempts are in flight to another node that is no longer the leader.

        Local proposals need no timeout, because they end when the replica learns of the new leader.
        """
        if not self._in_flight or self._sent_to[0] == self._router.node_id:
            return False
        known, _ = self._leadership()
        return known not in (None, self._sent_to)

    def refuse_all(self, why: RequestRefused) -> None:
        """Fails all batches at shutdown. Those that may be stored get OUTCOME_UNKNOWN."""
        for batch in (*self._sent, *self._queued):
            if batch.state is State.SENT:
                self._give_up(batch, str(why))
            elif batch.state is State.QUEUED:
                self._fail(batch, why.error)
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        self._release_if_empty()

    def halt(self) -> None:
        """Cancels the timers, and answers no batch."""
        self._retry_soon()  # Its cancelled timer pauses the sending for good.
        for timer in (self._retry, self._former_leader_timer, self._expiry):
            if timer is not None:
                timer.cancel()

    # --- sending ---------------------------------------------------------------------------------

    def pump(self) -> None:
        """Sends as many of the queued batches as possible."""
        if self._retry is not None:
            return
        if self._sent and not self._in_flight:
            for batch in reversed(self._sent):
                self._queued[batch] = None
                self._queued.move_to_end(batch, last=False)
            self._sent.clear()
        if self._queued and len(self._sent) == self._in_flight:
            self._send_some()
        if not self.budget.requests:
            self._release_if_empty()

    def _send_some(self) -> None:
        """Sends a limited amount, and leaves the rest to the next iteration of the event loop."""
        count = size = 0
        while self._queued:
            if count == SENT_AT_ONCE_MAX or size >= _SENT_BYTES_AT_ONCE:
                self._retry = self._loop.call_soon(self._resume)
                return
            batch = next(iter(self._queued))
            if not self._send(batch):
                return
            count += 1
            size += batch.size

    def _release_if_empty(self) -> None:
        """An empty queue is kept until its expiry timer fires, since more batches usually
        follow."""
        if self.budget.requests:
            return
        for timer in (self._retry, self._former_leader_timer):
            if timer is not None:
                timer.cancel()
        self._retry = self._former_leader_timer = None
        if self._expiry is None:
            self._became_idle(self)

    def _send(self, batch: ProducedBatch) -> bool:
        """Returns False if the batch has to wait. The end of that wait calls `pump` again."""
        node_id = self._router.node_id
        local = None
        if batch.begun_at >= self._busy_until:
            local = self._node.parked.host(self.group_id)
        leadership: Leadership | None
        if local is None:
            leadership, local = self._leadership()
        else:
            leadership = node_id, local.store.leader_term
        if self._in_flight and (batch.is_paced or leadership != self._sent_to):
            return False
        if batch.leader_term and self._router.elected_term(self.group_id) != batch.leader_term:
            text = f"node {node_id} does not lead the partition in term {batch.leader_term}"
            self._fail(batch, RequestRefused("NOT_LEADER", text).error)
            return True
        if leadership is None and self._router.is_deleted(self.group_id):
            # The outcome is known even for a batch in doubt, since the topic's records are gone.
            self._finish(batch, self._failure(batch, topic_deleted().error))
            return True
        if leadership is None or (batch.leader_term and leadership[0] != node_id):
            # A forwarded batch waits here if this node is elected but not yet ready to serve.
            if not self._is_leaderless:
                self._is_leaderless = True
                self._node.counters.held_requests += len(self._queued)
            return False
        self._is_leaderless = False
        if leadership[0] != node_id:
            return self._forward(leadership, batch)
        if local is None:
            self._retry_soon()  # This node is taking over or handing over the leadership.
            return False
        return self._propose(local, batch)

    def _leadership(self) -> tuple[Leadership | None, LocalReplica | None]:
        """Returns the current leader, and the local replica if that is the leader."""
        local = self._router.led_here(self.group_id)
        if local is not None:
            return (self._router.node_id, local.store.leader_term), local
        return self._router.leadership(self.group_id), None

    def _begin_attempt(self, batch: ProducedBatch, to: Leadership) -> int:
        """Marks the batch as in flight, and returns the number of the attempt."""
        batch.enter(State.SENT)
        batch.attempt += 1
        self._queued.pop(batch, None)
        self._sent[batch] = None
        self._in_flight += 1
        self._sent_to = to
        if batch.begun_at + _BUSY_S > self._busy_until:
            self._busy_until = batch.begun_at + _BUSY_S
        return batch.attempt

    def _retry_soon(self) -> None:
        if self._retry is None:
            self._retry = self._loop.call_later(_RETRY_S, self._resume)

    def _resume(self) -> None:
        self._retry = None
        self.pump()

    # --- proposing here --------------------------------------------------------------------------

    def _propose(self, local: LocalReplica, batch: ProducedBatch) -> bool:
        """For a parked instance, `local` is the replica of its shared group."""
        try:
            self._router.refuse_if_full(local, disk_full=self._node.disk.full)
        except RequestRefused as refused:
            self._fail(batch, refused.error)
            return True
        if self._node.engine.pressure >= 1.0:
            self._retry_soon()  # The budgets fill up meanwhile, which slows the producers.
            return False
        if batch.append is None or batch.checked is not None:
            # An older node could lead the partition later, and could not dead-letter the record.
            version = max(
                self._router.catalog.counters.machine_version, local.store.machine.machine_version
            )
            if (checked := batch.checked) is None:
                if batch.check_at_once(version):
                    return self._propose_checked(local, batch)
                checked = batch.checked = Checked()
                self._node.pace(self._check(batch, checked, version))
            if not checked.is_done:
                checked.is_awaited = True
                return False
            batch.checked = None
            if checked.error is not None:
                self._fail(batch, checked.error)
                return True
            if checked.parts:
                self._split(batch, checked.places, checked.parts)
                return True
        return self._propose_checked(local, batch)

    def _check(self, batch: ProducedBatch, checked: Checked, version: int) -> Steps[None]:
        try:
            if places := (yield from batch.check(version)):
                checked.places, checked.parts = places, (yield from divide(batch.batch, places))
        except Exception as error:  # Bugs are logged by refused_of.
            checked.error = refused_of(error).error
        checked.is_done = True
        if checked.is_awaited:
            self._loop.call_soon(self.pump)

    def _propose_checked(self, local: LocalReplica, batch: ProducedBatch) -> bool:
        assert batch.append is not None
        if batch.attempt:
            batch.append = replace(batch.append)  # The log may still hold the earlier attempt.
        append, term = batch.append, local.store.leader_term
        append.stamp, append.partition_epoch = local.store.stamp(), batch.partition_epoch
        if local.store.group_id != self.group_id:
            return self._propose_parked(local, batch, append)
        try:
            if not self._node.gate(local, append):
                self._retry_soon()
                return False
        except RequestRefused as refused:
            if append.dedup_ids:  # A full queue still accepts repeats, so each run is asked for.
                places = list(run_places(append.dedup_ids))
                self._split(batch, places, completed(divide(batch.batch, places)))
            else:
                self._fail(batch, refused.error)
            return True
        append.grants = local.store.grants(append) if local.store.granters else ()
        try:
            future = local.group.propose(codec.encode_append(append), append, expected_term=term)
        except ReadOnly as error:
            self._fail(batch, refused_of(error).error)
            return True
        except RaftRefused:
            # The leadership has moved, or too much is uncommitted. The end of an attempt in flight
            # triggers the retry, or else a timer does.
            if not self._in_flight:
                self._retry_soon()
            return False
        attempt = self._begin_attempt(batch, (self._router.node_id, term))
        future.add_done_callback(partial(self._proposed, batch, attempt))
        return True

    def _propose_parked(
        self, host: LocalReplica, batch: ProducedBatch, append: commands.Append
    ) -> bool:
        """Proposes an append that leaves the instance parked, or else has it loaded."""
        topic = self._router.catalog.topic(batch.topic.number)
        if topic is not None and (command := self._node.parked.prepare(host, topic, append)):
            with suppress(RaftRefused):
                future = propose_commands(host.raft, host.store, [command])
                attempt = self._begin_attempt(batch, (self._router.node_id, host.store.leader_term))
                future.add_done_callback(partial(self._proposed, batch, attempt))
                return True
        self._busy_until = batch.begun_at + _BUSY_S
        return self._send(batch)

    def _split(self, batch: ProducedBatch, places: Sequence[range], data: Sequence[bytes]) -> None:
        """Replaces a batch with its parts, which succeed or fail independently."""
        whole = SplitAnswer(
            places, request_id=batch.request_id, answer=batch.answer, finished=batch.finished
        )
        parts = [
            ProducedBatch(
                topic=batch.topic,
                partition=batch.partition,
                partition_epoch=batch.partition_epoch,
                group_id=self.group_id,
                batch=part,
                size=len(part),
                is_paced=number > 0 and len(places[number]) >= _PACED_RECORDS_MIN,
                producer=sequence_at(batch.producer, places[number].start),
                leader_term=batch.leader_term,
                in_doubt=batch.in_doubt,
                answer=partial(whole.answered, number),
                finished=whole.finished,
                answer_by=batch.answer_by,
                begun_at=batch.begun_at,
            )
            for number, part in enumerate(data)
        ]
        del self._queued[batch]
        batch.enter(State.DONE)
        self.budget.give(batch.size)
        for part in reversed(parts):
            self.budget.take(part.size)
            self._queued[part] = None
            self._queued.move_to_end(part, last=False)

    def _proposed(self, batch: ProducedBatch, attempt: int, future: asyncio.Future[object]) -> None:
        error = future.exception()  # asyncio logs an exception that is never retrieved.
        if batch.state is not State.SENT or batch.attempt != attempt:
            return  # The batch has been answered or sent again meanwhile.
        if error is None:
            reply = future.result()
            if type(reply) is list:  # See `propose_commands`.
                (reply,) = reply
            if isinstance(reply, (Appended, AppendedInPart)):
                self._stored(batch, reply)
            else:
                assert isinstance(reply, commands.CommandRefused), f"{reply!r} to an append"
                self._fail(batch, of_reply(reply).error)
        elif isinstance(error, ProposalLost):
            self._requeue(batch)
        else:
            assert isinstance(error, ProposalOutcomeUnknown), f"{error!r} of a proposal"
            self._in_doubt(batch, str(error))
        self.pump()

    # --- forwarding to another node --------------------------------------------------------------

    def _forward(self, leadership: Leadership, batch: ProducedBatch) -> bool:
        link = self._node.links.to(leadership[0])
        if link is None or link.is_full:
            self._retry_soon()
            return False
        attempt = self._begin_attempt(batch, leadership)
        self._node.counters.forwarded_requests += 1
        answered = partial(self._forwarded, batch, attempt)
        link.send(batch.request(), batch.size, leadership[1], answered)
        return True

    def _forwarded(
        self, batch: ProducedBatch, attempt: int, result: wire.ProduceResponse | QuorumqError
    ) -> None:
        if batch.state is not State.SENT or batch.attempt != attempt:
            return  # The batch has been answered or sent again meanwhile.
        if isinstance(result, QuorumqError):
            self._retry_soon()
            if isinstance(result, Unreachable):
                self._requeue(batch)
            else:
                self._in_doubt(batch, str(result))
        else:
            reason = reason_of(result.error) if result.HasField("error") else ""
            if reason in TRY_AGAIN:
                if reason == "NOT_LEADER":
                    self._router.lost(self.group_id, self._sent_to)
                else:
                    self._retry_soon()
                self._requeue(batch)
            elif reason == "OUTCOME_UNKNOWN":
                self._in_doubt(batch, result.error.message)
            elif reason:
                self._fail(batch, result.error)
            elif unfinished(one.error for one in result.results) and batch.is_repeatable():
                batch.in_doubt = True
                self._retry_soon()
                self._requeue(batch)
            else:
                result.request_id = batch.request_id
                self._finish(batch, result)
        self.pump()

    # --- outcomes of an attempt ------------------------------------------------------------------

    def _requeue(self, batch: ProducedBatch) -> None:
        """Schedules a retry. The attempt must have failed for certain, or be safe to repeat."""
        batch.enter(State.QUEUED)
        self._in_flight -= 1

    def _in_doubt(self, batch: ProducedBatch, why: str) -> None:
        """Handles an attempt that will get no reply, but may have stored the batch."""
        batch.in_doubt = True
        if batch.is_repeatable() or self._router.is_deleted(self.group_id):
            self._requeue(batch)
        else:
            self._fail(batch, RequestRefused("OUTCOME_UNKNOWN", why).error)

    def _abandon_attempts(self, *, only_repeatable: bool) -> None:
        """Stops waiting for replies to the attempts in flight."""
        for batch in list(self._sent):
            if batch.state is not State.SENT:
                continue
            if batch.is_repeatable():
                batch.in_doubt = True
                self._requeue(batch)
            elif not only_repeatable:
                self._give_up(batch, "the leader changed before it answered")

    def _former_leader_timed_out(self) -> None:
        self._former_leader_timer = None
        if self._awaits_former_leader():
            self._abandon_attempts(only_repeatable=False)
        self.pump()

    def _expire_at(self, when: float) -> None:
        """Sets the timer that all batches share, since few of them reach their deadlines."""
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry, self._expiry_at = self._loop.call_at(when, self._expire), when

    def _expire(self) -> None:
        self._expiry = None
        now, next_at = self._loop.time(), float("inf")
        for batch in (*self._sent, *self._queued):
            if batch.answer_by > now:
                next_at = min(next_at, batch.answer_by)
            elif batch.state is State.SENT:
                self._give_up(batch, "the leader did not answer in time")
            else:
                error = RequestRefused("NO_LEADER", "the partition had no leader in time").error
                self._fail(batch, error)
        if next_at < float("inf"):
            self._expire_at(next_at)
        self.pump()

    def _give_up(self, batch: ProducedBatch, why: str) -> None:
        """Answers OUTCOME_UNKNOWN and releases a batch whose attempt may never end.

        A local proposal still counts toward Raft's limit on uncommitted bytes.
        """
        error = RequestRefused("OUTCOME_UNKNOWN", why, retriable=batch.is_repeatable()).error
        self._finish(batch, self._failure(batch, error))

    def _stored(self, batch: ProducedBatch, reply: Appended | AppendedInPart) -> None:
        append, counters = batch.append, self._node.counters
        assert append is not None
        counters.produce_requests += 1
        counters.produce_seconds.observe(self._loop.time() - batch.begun_at)
        if append.dedup_id or append.dedup_ids or isinstance(reply, AppendedInPart):
            response, stored = self._answer_by_run(batch, append, reply)
        else:
            response = self._success(batch, reply)
            stored = 0 if reply.duplicate else append.record_count
            counters.producer_duplicates += reply.duplicate
        counters.produce_records += stored
        counters.produce_bytes += len(append.batch) * stored // append.record_count
        self._finish(batch, response)

    def _answer_by_run(
        self, batch: ProducedBatch, append: commands.Append, reply: Appended | AppendedInPart
    ) -> tuple[wire.ProduceResponse, int]:
        """Returns the answer to a batch with dedup ids, and how many of its records are new."""
        counters = self._node.counters
        runs = reply.runs if isinstance(reply, AppendedInPart) else [(append.record_count, reply)]
        ids = append.dedup_ids or (append.dedup_id,)
        places = []
        responses = []
        first = 0
        stored = 0
        for count, answer in runs:
            if isinstance(answer, Appended):
                responses.append(self._success(batch, answer))
                if not answer.duplicate:
                    stored += count
                elif hits := sum(map(bool, ids[first : first + count])):
                    counters.dedup_id_hits += hits
                else:
                    counters.producer_duplicates += 1
            else:
                responses.append(self._refusal(batch, of_reply(answer).error))
            places.append(range(first, first + count))
            first += count
        return combined_answer(places, responses, batch.request_id), stored

    def _success(self, batch: ProducedBatch, appended: Appended) -> wire.ProduceResponse:
        return wire.ProduceResponse(
            request_id=batch.request_id,
            partition=batch.partition,
            base_offset=appended.base_offset,
            record_count=appended.record_count,
            append_time_ms=appended.append_time_ms,
            duplicate=appended.duplicate,
            leader=self._leader(self._sent_to),
        )

    def _fail(self, batch: ProducedBatch, error: pb.Error) -> None:
        self._finish(batch, self._refusal(batch, error))

    def _refusal(self, batch: ProducedBatch, error: pb.Error) -> wire.ProduceResponse:
        # A queue that is full now may still accept an earlier attempt that arrives late.
        if batch.in_doubt and (reason_of(error) not in _PROVES_NOT_STORED or overflow_of(error)):
            retriable = batch.is_repeatable()
            error = RequestRefused("OUTCOME_UNKNOWN", error.message, retriable=retriable).error
        return self._failure(batch, error)

    def _failure(self, batch: ProducedBatch, error: pb.Error) -> wire.ProduceResponse:
        # Failures name the leader too, so that the client does not return to a dead one.
        return wire.ProduceResponse(
            request_id=batch.request_id,
            partition=batch.partition,
            error=error,
            leader=self._leader(self._router.leadership(self.group_id)),
        )

    def _leader(self, known: Leadership | None) -> pb.Leader | None:
        """Returns the leader hint for responses, which is cached until the leader or term
        changes."""
        if known != self._leader_hint[0]:
            self._leader_hint = (known, self._router.describe_leader(known))
        return self._leader_hint[1]

    def _finish(self, batch: ProducedBatch, response: wire.ProduceResponse | None) -> None:
        """Sends the response, if there is one, and releases the batch."""
        if response is not None:
            batch.answer(response)
        if batch.state is State.SENT:
            self._in_flight -= 1
        batch.enter(State.DONE)
        self._sent.pop(batch, None)
        self._queued.pop(batch, None)
        self.budget.give(batch.size)
        batch.finished()
