"""How a producer's batches reach the leaders: order, window, retries, routes, time limits.

No task of its own: everything happens in plain functions, called when a batch is full, when the
linger is over, when an answer came or a link broke, and by timers. Rules:

- Of a partition, batches go out in order, on one link at a time. What must be sent again goes
  before anything new. A node refuses what comes out of order, so nothing overtakes.
- A link that broke: its batches go to another node at once, for any node forwards, and holds a
  request while there is no leader.
- A batch whose link was cut, or that is larger than any before, gets a link of its own. There, a
  proxy's status 413 proves that this attempt stored nothing. It says nothing about earlier ones.
- A batch keeps its sequence while a copy of it may be stored (see PartitionQueue); a producer whose
  identity no longer works stops, rather than number its batches anew.
- A batch that no node will ever take, and that is certainly not stored, fails alone, or is cut if
  it is too large. Those behind it are numbered anew once all of them were answered, and those
  before it that may be stored have been sent again.
- A named producer stops when a record with a sequence fails. Its successor resumes by counting
  sequences, so a later record must not take the sequence of the failed one.
- All batches are routed by one slot map and carry its epoch. When the topic has a newer one, only
  queues with batches in doubt go on sending. Once nothing is in flight or in doubt, all batches are
  routed anew, so a key's records in its new partition follow all those in its old one.
- A partition that answers nothing does not count for the window, so the others go on.
- A batch that still has room waits for the answer to the one before it, but not for long (Nagle's
  algorithm, RFC 896). At a low rate each record goes out at once. At a high one the nodes get
  fewer, larger batches, and no queue grows in front of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf

from quorumq.batching import Batch, BatchState, PartitionQueue
from quorumq.connection import Connection, Link, NodeConnection, TopicRoute, backoff_s, is_throttled
from quorumq.errors import (
    ACCESS_ERRORS,
    DeliveryTimeout,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    ProducerExpired,
    ProducerFailed,
    QuorumqError,
    TopicReplaced,
    Unauthenticated,
    Unreachable,
    from_message,
    is_cut,
    too_large_for_proxy,
    unfinished,
)
from quorumq.opening import Renewal
from quorumq.v1.errors_pb2 import REASON_STALE_PARTITIONS, Error
from quorumq.v1.messaging_pb2 import ProduceResponse, ProduceStreamResponse
from quorumq.wire import record_size

WATCH_EVERY_S = 0.25
ANSWER_AWAITED_S = 0.005  # by a batch that still has room, since the one before it was sent
OPEN_S_MAX = 1.0  # a batch takes records, for all of them have the time limit of the first
STALLED_S = 1.0  # unanswered so long: ask who leads
SILENT_S = 15.0  # above the 10 s that a node holds a request: it hangs
DRAINING_AVOIDED_S = 1.0
# What is refused so is refused whatever the batch holds.
_OF_THE_PRODUCER = (ProducerFailed, TopicReplaced, NotFound)
_TOO_LARGE = ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "REQUEST_TOO_LARGE")


class Delivery:
    """Sends what is in its queues. `on_fatal` is told once, why the producer cannot go on.
    `renewal`: None = a producer that a partition forgot can not go on. `reroute` redistributes the
    queues' batches by the route's slot map."""

    def __init__(
        self,
        connection: Connection,
        route: TopicRoute,
        *,
        in_flight_max: int,
        delivery_timeout_s: float,
        compress: bool,
        is_named: bool,
        renewal: Renewal | None,
        on_fatal: Callable[[QuorumqError], None],
        reroute: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._route = route
        self._in_flight_max = in_flight_max
        self._is_named = is_named
        self._adopt_partitions()
        self._reroute = reroute
        self._delivery_timeout_s = delivery_timeout_s
        self._compress = compress
        self._renewal = renewal
        self._on_fatal = on_fatal
        self._queues: list[PartitionQueue] = []
        self._listed: deque[PartitionQueue] = deque()
        self._in_flight = 0  # sent and unanswered, but for stuck partitions
        self._pump_asked = False
        self._watch: asyncio.TimerHandle | None = None
        self._closed = False
        self._is_checking_credentials = False
        self._loop = asyncio.get_running_loop()
        route.listeners.append(self._leader_changed)

    @property
    def closed(self) -> bool:
        return self._closed

    def add_queue(self, queue: PartitionQueue) -> None:
        self._queues.append(queue)

    def offer(self, queue: PartitionQueue) -> None:
        """It has something to send."""
        if not queue.listed and queue.has_work():
            queue.listed = True
            self._listed.append(queue)
        if not self._pump_asked:
            self._relist()
        if self._watch is None and not self._closed:
            self._watch = self._loop.call_later(WATCH_EVERY_S, self._watch_over)

    def send_now(self, queues: Iterable[PartitionQueue]) -> None:
        """Offers the queues and sends in the same turn. Only the event loop may call this, because
        sending must not be entered again from one of its own callbacks."""
        self._pump_asked = True
        for queue in queues:
            self.offer(queue)
        self._pump()

    def abort(self, error: QuorumqError) -> None:
        """Give everything up and send no more."""
        if self._closed:
            return
        self._closed = True
        self._route.listeners.remove(self._leader_changed)
        if self._watch is not None:
            self._watch.cancel()
        self._in_flight = 0
        for queue in self._queues:
            queue.abort(error)

    # ------------------------------------------------------------------------------------- sending

    def _pump(self) -> None:
        self._pump_asked = False
        if self._closed or self._is_checking_credentials:
            return
        if self._is_outdated() and not any(q.sent or q.has_doubt() for q in self._queues):
            self._adopt_partitions()
            self._reroute()
        listed = self._listed
        while listed and self._in_flight < self._in_flight_max and not self._closed:
            queue = listed.popleft()
            queue.listed = False
            if self._send_one(queue) and queue.has_work():
                queue.listed = True
                listed.append(queue)  # the others first

    def _is_outdated(self) -> bool:
        return self._may_switch and self._route.partition_epoch > self._partition_epoch

    def _adopt_partitions(self) -> None:
        self._partition_epoch: int = self._route.partition_epoch
        # A new partition cannot tell that a name was taken over, but an old one says so before it
        # reports STALE_PARTITIONS. A named producer therefore waits for that error.
        self._may_switch = not self._is_named
        # One partition without a leader must not keep the others from sending.
        share = max(2, 2 * self._in_flight_max // self._route.partition_count)
        self._partition_in_flight_max = min(self._in_flight_max, share)

    def _send_one(self, queue: PartitionQueue) -> bool:
        """False: it cannot now, and will be offered again when that changes."""
        now = self._loop.time()
        if queue.retry_at > now or queue.sent >= self._partition_in_flight_max:
            return False
        if self._is_outdated() and not queue.has_doubt():
            return False
        do_without = queue.has_refused and not queue.has_doubt_first()
        if do_without and (queue.sent or not self._sort_out(queue)):
            return False
        if queue.sent and self._awaits_answer(queue, now):
            return False
        if (link := self._link_of(queue, now)) is None:
            return False
        batch = queue.next_to_send(compress=self._compress)
        if batch is None:
            return False
        attempt = queue.mark_sent(batch, now)
        self._in_flight += not queue.is_stuck
        try:
            request = queue.request(batch, self._partition_epoch)
            link.send(request, partial(self._answered, batch, attempt))
        except QuorumqError as error:  # the link is full of others' requests, or just ended
            self._retry(batch, error)
            return False
        return True

    def _awaits_answer(self, queue: PartitionQueue, now: float) -> bool:
        """Whether the next batch is better sent a little later, see above."""
        if queue.sealed or not 0 < len(queue.outstanding) == queue.sent:
            return False
        until = queue.outstanding[-1].sent_at + ANSWER_AWAITED_S
        if until <= now:
            return False
        if not queue.is_timed:
            queue.is_timed = True
            self._loop.call_at(until, self._answer_is_late, queue)
        return True

    def _answer_is_late(self, queue: PartitionQueue) -> None:
        queue.is_timed = False
        self.offer(queue)

    def _link_of(self, queue: PartitionQueue, now: float) -> Link | None:
        """Where the partition's next batch goes. None: first the answers that are under way must
        come, or no node can be asked yet."""
        link, needs_own = queue.link, queue.next_goes_alone()
        if needs_own or (link is not None and link.is_single):
            if queue.sent:
                return None
            link = None
        leader = self._connection.leader_node(self._route, queue.partition)
        if leader is not None and leader.failures and not leader.link().connected:
            leader = None  # it is being tried: until it is reached, others forward
        if leader is not None and link is not None and leader.uses(link):
            return link
        if link is not None and link.alive:
            leads = leader is None or leader.endpoint == link.endpoint
            if leads and self._connection.node(link.endpoint).usable(now):
                return link
            if queue.sent:
                return None  # on two links at once they could overtake each other
        node = leader or self._connection.pick()
        if not node.usable(now):
            self._pause(queue, node.retry_at - now)
            return None
        queue.link = node.single_link() if needs_own else node.link()
        queue.leader_epoch = self._route.leader_epoch(queue.partition)
        return queue.link

    def _pause(self, queue: PartitionQueue, seconds: float) -> None:
        queue.retry_at = self._loop.time() + seconds
        self._loop.call_at(queue.retry_at, self._resume, queue, queue.retry_at)

    def _resume(self, queue: PartitionQueue, paused_until: float) -> None:
        """Timers may come a little early: what ends the pause is this call, not the clock."""
        if queue.retry_at == paused_until:
            queue.retry_at = 0.0
        self.offer(queue)

    # ------------------------------------------------------------------------------------- answers

    def _answered(
        self, batch: Batch, attempt: int, result: ProduceStreamResponse | QuorumqError
    ) -> None:
        if self._closed or batch.state in (BatchState.DONE, BatchState.CUT):
            return
        queue = batch.queue
        awaited = batch.attempt == attempt and batch.state is BatchState.SENT
        if isinstance(result, QuorumqError):
            if awaited:
                self._lost(batch, result)
        else:
            answer = result.produced
            if answer.HasField("leader"):
                self._route.learn(queue.partition, answer.leader)
            if not (answer.results or answer.HasField("error")):
                self._stored(batch, answer)
            elif awaited and queue.repeatable and (missing := _unfinished(answer)) is not None:
                batch.in_doubt = True
                self._retry(batch, missing)
            elif awaited and (stale := _stale_error(answer)) is not None:
                queue.note_stale(batch, answer.results)
                self._may_switch = True
                self._retry(batch, from_message(stale))  # This also fetches the new slot map.
            elif not answer.HasField("error"):
                # A reply to an older attempt counts only if every record succeeded, because the
                # current attempt may store the others.
                if awaited or not any(result.HasField("error") for result in answer.results):
                    self._stored(batch, answer)
            elif awaited:
                self._refused(batch, from_message(answer.error))
        self.offer(queue)

    def _stored(self, batch: Batch, answer: ProduceResponse) -> None:
        queue = batch.queue
        if queue.link is not None:
            self._connection.node(queue.link.endpoint).succeeded()
        if batch.state is BatchState.SENT:
            self._in_flight -= not queue.is_stuck
        queue.remove(batch)
        queue.passing_bytes = max(queue.passing_bytes, batch.size)
        queue.trouble = ""
        if queue.is_stuck:
            queue.is_stuck = False
            self._in_flight += queue.sent
        batch.stored(answer)

    def _lost(self, batch: Batch, error: QuorumqError) -> None:
        """The link broke before the answer."""
        link = batch.queue.link
        if link is not None and link.cause is not None and self._declined(batch, link, link.cause):
            return
        batch.queue.trouble = str(error)
        batch.was_cut |= is_cut(error)
        was_alone = link is not None and link.is_single
        if was_alone and (verdict := too_large_for_proxy(error.message)):
            self._too_large(batch, verdict)
            return
        batch.in_doubt |= not error.outcome_known
        if batch.in_doubt and not batch.queue.repeatable:
            self._fail(batch, error)
        else:
            if link is not None and was_alone:  # A shared link tells its node itself.
                self._connection.node(link.endpoint).failed()
            self._wait(batch)
        self._connection.refresh_soon(self._route)

    def _too_large(self, batch: Batch, error: QuorumqError) -> None:
        """If an earlier attempt may be stored, the batch's sequences can be neither used again nor
        skipped. With nothing sent behind it, the queue can continue under a new identity."""
        queue = batch.queue
        is_blocked = batch.in_doubt and queue.identity is not None
        if is_blocked and len(queue.outstanding) == 1 and self._renewal is not None:
            self._fail(batch, error)
            queue.retry_at = inf
            self._renewal.renew(queue, partial(self._resume, queue, inf))
        else:
            self._refused(batch, error)

    def _declined(self, batch: Batch, link: Link, cause: QuorumqError) -> bool:
        """Handles a stream that a node ended on purpose, after answering all that it had accepted.
        Returns False if the stream ended otherwise."""
        if isinstance(cause, Unauthenticated) and cause.retry_after_ms is not None:
            self._connection.node(link.endpoint).avoid(2 * cause.retry_after_ms / 1000)
            self._retry(batch, cause)  # The next attempt goes to another node, if there is one.
        elif isinstance(cause, Unauthenticated):
            if not cause.retriable:
                self._check_credentials(self._connection.node(link.endpoint), cause)
            self._wait(batch)
        elif isinstance(cause, PermissionDenied) and batch.refusals > 1:
            self._refused(batch, cause)
        elif isinstance(cause, PermissionDenied) or is_throttled(cause):
            self._retry(batch, cause)  # Topics share a stream, so another may have lost its right.
        else:
            return False
        return True

    def _check_credentials(self, node: NodeConnection, rejection: Unauthenticated) -> None:
        """Stops the producer unless another node accepts the credentials that `node` rejected."""

        async def check() -> None:
            if not await self._connection.others_accept(node, rejection) and not self._closed:
                self._stop(rejection)
            self._is_checking_credentials = False
            self._relist()

        if not (self._is_checking_credentials or self._connection.closed):
            self._is_checking_credentials = True
            self._connection.tasks.start(check(), name=f"credentials for {self._route.name}")

    def _refused(self, batch: Batch, error: QuorumqError) -> None:
        queue = batch.queue
        if error.leader is not None:
            self._route.learn(queue.partition, error.leader)
        if error.reason == "SEQUENCE_GAP" and _gap_will_close(batch, error):
            self._wait(batch)
            return
        if not error.outcome_known:
            batch.in_doubt = True
        if error.retriable and (queue.repeatable or not batch.in_doubt):
            self._retry(batch, error)
        elif not batch.in_doubt and (
            not isinstance(error, _OF_THE_PRODUCER)
            or (isinstance(error, ProducerExpired) and self._renewal is not None)
        ):
            batch.refusal = error
            queue.has_refused = True
            self._wait(batch)
            self._connection.refresh_soon(self._route)  # the topic's limits may be others
        elif queue.identity is None and not isinstance(error, _OF_THE_PRODUCER):
            self._fail(batch, error)
        else:
            self._fatal(batch, error)

    def _sort_out(self, queue: PartitionQueue) -> bool:
        """Do without the batches that were refused for good. Nothing of the queue is under way.
        False if that stops the producer, or takes a while."""
        if not queue.take_back():
            refused = next(batch for batch in queue.outstanding if batch.refusal is not None)
            assert refused.refusal is not None
            self._fatal(refused, refused.refusal)
            return False
        queue.has_refused = False
        sealed = [queue.sealed.popleft() for _ in range(len(queue.sealed))]
        failure: QuorumqError | None = None
        for batch in sealed:
            if isinstance(batch.refusal, ProducerExpired):
                batch.refusal = None
                queue.retry_at = inf
            if batch.refusal is None:
                queue.sealed.append(batch)
            elif batch.count == 1 or batch.refusal.reason not in _TOO_LARGE:
                batch.failed(batch.refusal)
            else:
                queue.sealed.extend(self._cut(batch, batch.refusal))
            failure = failure or batch.first_error()
        if failure is not None and self._stops_at_failure(queue):
            self._stop(failure)
            return False
        if queue.retry_at == inf:
            assert self._renewal is not None
            self._renewal.renew(queue, partial(self._resume, queue, inf))
            return False
        return True

    def _cut(self, batch: Batch, refusal: QuorumqError) -> list[Batch]:
        """Pieces that the topic takes. What is known of its limits may be older than the node's,
        so they are smaller than the batch in any case."""
        route = self._route
        bytes_max = min(route.batch_bytes_max, batch.size // 2)
        pieces = batch.cut(bytes_max=bytes_max, compress=self._compress)
        for piece in pieces:
            if piece.count == 1 and record_size(piece.size) > route.record_bytes_max:
                piece.failed(refusal)
        return [piece for piece in pieces if not piece.resolved]

    def _retry(self, batch: Batch, error: QuorumqError) -> None:
        """Certainly not stored, or harmless to repeat: once more, after a while."""
        queue = batch.queue
        queue.trouble = str(error)
        self._wait(batch)
        batch.refusals += 1
        if error.reason == "NODE_DRAINING" and queue.link is not None:
            self._connection.node(queue.link.endpoint).avoid(DRAINING_AVOIDED_S)
            return
        if error.reason == "NOT_LEADER" and error.leader is not None and batch.refusals < 3:
            return
        if error.retry_after_ms is not None:
            self._pause(queue, error.retry_after_ms / 1000)
        else:
            self._pause(queue, backoff_s(batch.refusals, self._connection.rng))
        if not (isinstance(error, Unreachable) or is_throttled(error)):
            self._connection.refresh_soon(self._route)

    def _wait(self, batch: Batch) -> None:
        batch.queue.mark_waiting(batch)
        self._in_flight -= not batch.queue.is_stuck
        self._relist()

    def _fail(self, batch: Batch, error: QuorumqError) -> None:
        """This batch only: without identity the others do not depend on it."""
        if isinstance(error, ACCESS_ERRORS):
            error = type(error)(error.message, outcome_known=not batch.in_doubt)
        elif batch.in_doubt and error.outcome_known:
            error = OutcomeUnknown(f"refused now, but an earlier attempt may be stored: {error}")
        if batch.state is BatchState.SENT:
            self._in_flight -= not batch.queue.is_stuck
        batch.queue.remove(batch)
        batch.failed(error)
        self._relist()

    def _fatal(self, batch: Batch, error: QuorumqError) -> None:
        """Without this batch the ones behind it can never be stored, or the identity is gone."""
        self._fail(batch, error)
        self._stop(error)

    def _stops_at_failure(self, queue: PartitionQueue) -> bool:
        """Records with dedup ids have no sequences, so their failures do not affect a successor."""
        return self._is_named and queue.identity is not None

    def _stop(self, error: QuorumqError) -> None:
        self._on_fatal(error)
        self.abort(error)

    def _relist(self) -> None:
        """The window has room again, or the batches may be ready to be routed anew."""
        if not self._pump_asked and (self._listed or self._is_outdated()):
            self._pump_asked = True
            self._loop.call_soon(self._pump)

    # ----------------------------------------------------------------------------- routes and time

    def _leader_changed(self, partition: int) -> None:
        for queue in self._queues_of(partition):
            self.offer(queue)
        self._relist()  # The partition may be a new one.

    def _queues_of(self, partition: int) -> Iterable[PartitionQueue]:
        return [queue for queue in self._queues if queue.partition == partition]

    def _watch_over(self) -> None:
        """While anything is under way: time limits, and nodes that do not answer."""
        self._watch = None
        now = self._loop.time()
        message = f"not acknowledged within {self._delivery_timeout_s:g} s"
        busy = False
        for queue in self._queues:
            if not (queue.outstanding or queue.sealed or queue.open):
                continue
            busy = True
            why = (
                f"{message}; the last attempt failed: {queue.trouble}" if queue.trouble else message
            )
            has_expired = queue.expire(now - self._delivery_timeout_s, why)
            if has_expired and self._stops_at_failure(queue):
                self._stop(DeliveryTimeout(why))
                return
            if queue.due and queue.open and now - queue.open.created_at > OPEN_S_MAX:
                queue.seal_open(compress=self._compress)
            self._look_after(queue, now)
            self.offer(queue)
        if busy and self._watch is None and not self._closed:
            self._watch = self._loop.call_later(WATCH_EVERY_S, self._watch_over)

    def _look_after(self, queue: PartitionQueue, now: float) -> None:
        sent_at = queue.oldest_sent_at()
        link = queue.link
        if sent_at is None or link is None or now - sent_at < STALLED_S:
            return
        if not queue.is_stuck:
            queue.is_stuck = True
            self._in_flight -= queue.sent
            self._relist()
        if now - sent_at > SILENT_S:
            self._connection.node(link.endpoint).abandon(f"no answer for {SILENT_S:g} s")
            return
        leader = self._connection.leader_node(self._route, queue.partition)
        moved = leader is not None and leader.endpoint != link.endpoint
        if (
            moved
            and queue.repeatable
            and self._route.leader_epoch(queue.partition) > (queue.leader_epoch)
        ):
            # The node asked hangs or is cut off, and there is a newer leader: the copies it has are
            # harmless, for sequences say what they are.
            for batch in queue.outstanding:
                if batch.state is BatchState.SENT:
                    batch.in_doubt = True
                    self._wait(batch)
            queue.link = None
        else:
            self._connection.refresh_soon(self._route)


def _unfinished(answer: ProduceResponse) -> QuorumqError | None:
    return unfinished(result.error for result in answer.results)


def _stale_error(answer: ProduceResponse) -> Error | None:
    errors = (answer.error, *(result.error for result in answer.results))
    return next((error for error in errors if error.reason == REASON_STALE_PARTITIONS), None)


def _gap_will_close(batch: Batch, error: QuorumqError) -> bool:
    """Whether a batch is refused only for what was missing before it when it was sent: something
    was refused or lost, and is on its way again or was acknowledged since.

    If all before it was acknowledged when it was sent, the partition has lost that, or has
    something of ours that we do not know of."""
    expected = error.expected_sequence
    return expected is not None and expected <= batch.base_sequence and not batch.was_first
