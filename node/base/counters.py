"""Holds a node's metrics as plain numbers, which are cheap enough to update in every request.

Services increment them, and server/observability reads them for each scrape. Only the event loop
writes, except for the flush histogram, which the storage writer alone writes. A reader may then see
a count without its sum, which does not matter for a graph.
"""

# The functions that declare metrics return `field(...)`, so no default is shared.
# ruff: noqa: RUF009
from __future__ import annotations

import asyncio
import logging
import os
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from node.base.background.timing import until_multiple_s

logger = logging.getLogger(__name__)


NAMED_SERIES_MAX = 200  # of a counter whose label is the name of a queue or an exchange
# Seconds.
PRODUCE_BOUNDS = (
    *(0.0005, 0.001, 0.002, 0.003, 0.005, 0.008, 0.012, 0.02, 0.035, 0.06),
    *(0.1, 0.2, 0.5, 1, 2.5, 10),
)
# A backlog may be days old.
DELIVERY_BOUNDS = (
    *(0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1, 2.5, 10),
    *(60, 600, 3_600, 86_400),
)
LOOP_GAP_BOUNDS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2.5, 10)
FLUSH_BOUNDS = (
    *(0.0001, 0.0002, 0.0004, 0.0007, 0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06),
    *(0.125, 0.25, 0.5, 1, 2.5),
)
_ABORT_REASONS = (
    "REQUESTED",
    "TRANSACTION_TIMED_OUT",
    "PRODUCER_FENCED",
    "LEASE_LOST",
    "NO_LEADER",
)
_LOOP_PROBE_S = 0.01
# Waking up that often would be a quarter of an idle node's work. The short interval therefore
# applies only after a period in which the loop has used this share of a core. A period is long
# enough that a burst of heartbeats does not count.
_IDLE_PROBE_S = 0.05
_BUSY_SHARE = 0.2
_BUSY_PERIOD_S = 0.5
_WARNING_GAP_S = 1.0  # By then, other nodes have taken over the leaderships.


class Histogram:
    """Counts values by upper bound. The last of the `counts` is for values above all bounds."""

    __slots__ = ("bounds", "counts", "max", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0
        self.max = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value
        if value > self.max:
            self.max = value


@dataclass(slots=True)
class ProtocolCounters:
    """Counts the activity of one protocol listener.

    Operations and error codes become metric labels, so they must never be text from a client.
    """

    connections: int = 0
    requests: dict[str, int] = field(default_factory=dict)  # by operation
    errors: dict[str, int] = field(default_factory=dict)  # by the protocol's error code

    def count(self, operation: str, error_code: str = "") -> None:
        self.requests[operation] = self.requests.get(operation, 0) + 1
        if error_code:
            self.errors[error_code] = self.errors.get(error_code, 0) + 1


@dataclass(frozen=True, slots=True)
class ScheduleGauges:
    """Describes the cluster's unfinished schedules. Only the controller's leader reports them."""

    count: int = 0
    blocked: int = 0
    overdue_ms: int = 0


def _counter(meaning: str) -> Any:
    return field(default=0, metadata={"meaning": meaning})


def _labelled(meaning: str, *labels: str, name: str = "", zeros: Sequence[str] = ()) -> Any:
    """Declares counts by the values of labels. Those in `zeros` are present from the start."""
    metadata = {"labelled": meaning, "labels": labels, "name": name}
    return field(default_factory=lambda: Counter(dict.fromkeys(zeros, 0)), metadata=metadata)


def _gauge(meaning: str, *, name: str = "") -> Any:
    return field(default=0, metadata={"gauge": meaning, "name": name})


def _histogram(meaning: str, bounds: Sequence[float]) -> Any:
    return field(default_factory=lambda: Histogram(bounds), metadata={"histogram": meaning})


@dataclass(slots=True)
class NodeCounters:
    """Holds the metrics of one node. A field with a help text is exported as `quorumq_<name>`,
    without the suffix `_now`. Counters only rise, and get the suffix `_total`."""

    produce_requests: int = _counter(
        "Batches that partition leaders on this node acknowledged, repeated ones included."
    )
    produce_records: int = _counter("Records that partition leaders on this node stored.")
    produce_bytes: int = _counter("Bytes of batches that partition leaders on this node stored.")
    producer_duplicates: int = _counter(
        "Batches that a producer repeated and that partition leaders on this node had stored."
    )
    dedup_id_hits: int = _counter(
        "Records whose dedup_id partition leaders on this node had stored before."
    )
    producers_opened: int = _counter("Producers that were opened through this node.")
    transactions_begun: int = _counter("Transactions that coordinators on this node began.")
    transactions_committed: int = _counter("Transactions that coordinators on this node committed.")
    schedule_occurrences: int = _counter("Occurrences of schedules that this node published.")
    schedule_skipped_occurrences: int = _counter(
        "Occurrences of schedules that this node skipped because they were too late."
    )
    schedules: ScheduleGauges = ScheduleGauges()
    mqtt_mapping_published_messages: int = _counter(
        "Records that this node published to MQTT through a mapping."
    )
    mqtt_mapping_skipped_records: int = _counter(
        "Records of other protocols in mapped topics that had expired or matched no filter."
    )
    mqtt_mapping_refused_messages: int = _counter(
        "Messages of a mapping that the queue of at least one MQTT session refused for good."
    )
    read_records: int = _counter("Records that this node sent to readers.")
    read_bytes: int = _counter("Bytes that this node sent to readers.")
    # See node.partition.queues.rows.QueueCounts.
    delivered_records: int = _counter(
        "Records that partition leaders on this node delivered, repeated ones included."
    )
    redelivered_records: int = _counter(
        "Records that partition leaders on this node leased again after an earlier lease."
    )
    acknowledged_records: int = _counter("Records that consumers acknowledged to leaders here.")
    released_records: int = _counter(
        "Records that consumers gave back to leaders on this node without an attempt."
    )
    failed_records: int = _counter(
        "Records that were to be tried again, whose lease expired or whose consumer was lost."
    )
    dead_letters: int = _counter("Records that subscriptions gave up, where their leader is here.")
    dead_lettered_records: int = _counter(
        "Records of queues led or held here that a destination has stored as dead letters."
    )
    removed_records: int = _counter(
        "Records that left subscriptions led or held here unacknowledged, and were not kept."
    )
    plain_dead_letters: int = _counter(
        "Dead letters that queues led here stored in a topic or discarded, without an exchange."
    )
    routed_dead_letters: int = _counter(
        "Dead letters that this node routed, except those that expired or went to a delay queue."
    )
    lost_dead_letters: int = _counter(
        "Dead letters for an exchange that this node dropped, for lack of a route or of room."
    )
    retention_dropped_records: int = _counter(
        "Unsettled records that retention removed from queues led by this node."
    )
    ttl_dropped_records: int = _counter(
        "Records whose TTL passed in queues led by this node, including dead letters."
    )
    ttl_discarded_records: int = _counter(
        "Records whose TTL passed in queues led by this node, excluding dead letters."
    )
    attempt_limit_dropped_records: int = _counter(
        "Records that reached the attempt limit in queues led by this node, including dead letters."
    )
    length_limit_dropped_records: int = _counter(
        "Records dropped from the head of full queues led by this node, including dead letters."
    )
    redriven_records: int = _counter(
        "Dead letters that left their topic for the subscription that had given them up, where the"
        " topic's leader is here."
    )
    expired_leases: int = _counter("Leases that ended because their time was over.")
    lost_sessions: int = _counter(
        "Sessions that partition leaders on this node ended because their consumer was silent."
    )
    forwarded_requests: int = _counter(
        "Requests that this node sent on to the node that leads the partition."
    )
    held_requests: int = _counter("Requests that had to wait on this node for a leader.")
    throttled_requests: int = _counter(
        "Requests that this node refused because one of its limits was reached."
    )
    quota_throttled_requests: int = _counter(
        "Requests and deliveries that this node refused or delayed because of a principal's quota."
    )
    delayed_confirmations: int = _counter(
        "Times that flow control made a publisher wait for its earlier messages."
    )
    anonymous_requests: int = _counter(
        "Calls without credentials that this node served because its auth_mode is permissive."
    )
    provider_logins: Counter[tuple[str, str]] = _labelled(
        "Logins that this node checked, or was too busy to check, at a login provider.",
        "provider",
        "outcome",
    )
    failing_login_providers_now: int = _gauge(
        "Login providers that did not answer this node's latest call."
    )
    damaged_frames: int = _counter(
        "Messages from other nodes that arrived damaged. Each of them ended its connection."
    )
    elections_won: int = _counter("Leaderships that began on this node.")
    elections_lost: int = _counter("Leaderships that ended on this node.")
    leaders_handed_over: int = _counter("Leaderships that this node handed over on purpose.")
    trimmed_records: int = _counter("Records that retention removed from partitions led here.")
    compacted_records: int = _counter("Records that compaction removed from partitions led here.")
    compacted_bytes: int = _counter("Estimated size of the records that compaction removed here.")
    compaction_reclaimed_bytes: int = _counter(
        "Bytes that this node's replicas deleted from their logs after compaction."
    )
    skewed_stamps: int = _counter(
        "Timestamps taken from the median of the nodes' clocks, because this node's clock was off."
    )
    grouped_copies: int = _counter(
        "Batches that shared groups led here have stored by requests for several queues."
    )
    routed_messages: int = _counter(
        "Messages that exchanges on this node routed to at least one queue, dead letters included."
    )
    unroutable_messages: int = _counter(
        "Messages that were published to an exchange on this node and matched no queue."
    )
    mqtt_unroutable_messages: int = _counter(
        "MQTT messages on this node that no subscriber or mapping took, and that were not retained."
    )
    transient_enqueued_messages: int = _counter(
        "Messages that exclusive queues and reply mailboxes on this node accepted."
    )
    transient_delivered_messages: int = _counter(
        "Messages that exclusive queues and reply mailboxes here delivered, repeated ones included."
    )
    transient_dropped_messages: int = _counter(
        "Messages of exclusive queues on this node that expired, overflowed or were rejected."
    )
    transient_refused_messages: int = _counter(
        "Messages that exclusive queues and reply mailboxes on this node refused at a limit."
    )
    transient_spilled_messages: int = _counter(
        "Messages that exclusive queues and reply mailboxes on this node spilled to disk."
    )
    transient_unreadable_messages: int = _counter(
        "Spilled messages that were lost because this node could not read them back."
    )
    transient_forwarded_messages: int = _counter(
        "Messages that this node passed to exclusive queues and reply mailboxes on other nodes."
    )
    transient_unforwarded_messages: int = _counter(
        "Messages for exclusive queues and reply mailboxes on other nodes that this node gave up."
    )
    transient_lost_queues: int = _counter(
        "Exclusive queues on this node that the cluster deleted because the node was silent."
    )
    live_published_messages: int = _counter(
        "Messages that this node offered to the connected subscribers of Redis and MQTT."
    )
    live_forwarded_messages: int = _counter(
        "Messages that this node passed to another node for its connected subscribers."
    )
    live_dropped_messages: int = _counter(
        "Messages for connected subscribers that this node gave up, as a node was silent or behind."
    )
    live_subscriptions_now: int = _gauge(
        "Subscriptions on this node that end with their connection."
    )
    transient_queues_now: int = _gauge("Exclusive queues on this node.")
    transient_bytes_now: int = _gauge(
        "Memory that the messages of exclusive queues and reply mailboxes take on this node."
    )
    transient_spilled_bytes_now: int = _gauge(
        "Disk space that is charged to exclusive queues and reply mailboxes on this node."
    )
    memory_limit_bytes_now: int = _gauge(
        "The memory_limit of this node, less the part of its supervisor. 0 means no limit."
    )
    memory_used_bytes_now: int = _gauge("Resident memory that counts toward memory_limit, if set.")
    memory_alarm_now: int = _gauge(
        "1 while this node is near its memory_limit, slows publishers and does not read ahead."
    )
    read_ahead_bytes_now: int = _gauge(
        "Memory of the messages that this node has read before their consumers could take them."
    )
    unread_output_bytes_now: int = _gauge(
        "Output of this node that the clients of other protocols than gRPC and HTTP have not read."
    )
    calls_now: int = _gauge("Calls and streams that are open on this node.")
    read_streams_now: int = _gauge("Read streams that are open on this node.")
    consume_streams_now: int = _gauge(
        "Consumers that have a stream to this node.", name="consumers"
    )
    # By reason of errors.proto (without REASON_): bounded by that list.
    errors: dict[str, int] = field(default_factory=dict)
    # By the reason of the abort. The usual ones start at 0, so that `increase` sees their first.
    aborted_transactions: dict[str, int] = _labelled(
        "Transactions that coordinators on this node aborted, by the reason.",
        "reason",
        zeros=_ABORT_REASONS,
        name="transactions_aborted",
    )
    refused_copies: dict[tuple[str, str], int] = _labelled(
        "Copies that exchanges on this node routed to a queue and that the queue refused.",
        "queue",
        "reason",
    )
    unroutable_by_exchange: Counter[str] = _labelled(
        "Messages that were published on this node and matched no queue, by their exchange.",
        "exchange",
        name="exchange_unroutable_messages",
    )
    events: Counter[str] = _labelled(
        "Deletions, purges and other single actions that this node reported to the event log.",
        "operation",
    )
    event_messages: Counter[str] = _labelled(
        "Messages that the events of this node removed or discarded.", "operation"
    )
    produce_seconds: Histogram = _histogram(
        "Time from the arrival of a batch at its leader to the answer.", PRODUCE_BOUNDS
    )
    delivery_seconds: Histogram = _histogram(
        "Time from the append of records to their first delivery by a leader on this node.",
        DELIVERY_BOUNDS,
    )
    # See watch_loop.
    loop_gap_seconds: Histogram = _histogram(
        "Time that everything on this node waited for its event loop.", LOOP_GAP_BOUNDS
    )
    loop_busy_max_seconds: float = _gauge(
        "Longest wait for the event loop, less what it waited for a processor that others used."
    )
    # It rises when a replica applies entries or changes its role, so statistics can skip idle ones.
    partition_changes: int = 0
    # The keys are an operation and a status, so the routes bound their number.
    http_requests: dict[tuple[str, int], int] = _labelled(
        "Requests that this node answered on its HTTP port, by operation and status.",
        "operation",
        "status",
    )
    http_request_seconds: Histogram = _histogram(
        "Time from the head of an HTTP request to the start of its response, except for pulls.",
        PRODUCE_BOUNDS,
    )
    http_connections_now: int = _gauge("Connections that are open on this node's HTTP port.")
    refused_connections: dict[tuple[str, str], int] = _labelled(
        "Client connections that a port of this node refused or closed at its limit.",
        "listener",
        "reason",
    )
    # Each enabled protocol listener adds its own entry.
    protocols: dict[str, ProtocolCounters] = field(default_factory=dict)
    # These measure the process, so a simulated node reports 0.
    cpu_s: Callable[[], float] = field(default=float)
    resident_bytes: Callable[[], int] = field(default=int)
    is_memory_full: bool = False  # The node blocks publishers at its memory_limit.

    def count_http(self, operation: str, status: int, seconds: float) -> None:
        self.http_requests[operation, status] = self.http_requests.get((operation, status), 0) + 1
        if operation != "Pull":  # Its duration is the client's choice.
            self.http_request_seconds.observe(seconds)

    def count_refused_copy(self, queue: str, reason: str) -> None:
        _count_by_name(self.refused_copies, (queue, reason), 1, lambda key: ("", key[1]))

    def count_unroutable(self, exchange: str, messages: int) -> None:
        _count_by_name(self.unroutable_by_exchange, exchange, messages, lambda _: "")

    def count_error(self, reason: str) -> None:
        self.errors[reason] = self.errors.get(reason, 0) + 1


def _count_by_name[K](counts: dict[K, int], key: K, amount: int, unnamed: Callable[[K], K]) -> None:
    """Adds to a series, and keeps at most NAMED_SERIES_MAX series in the order of their last use.

    To make room, the smallest series of the older half is merged into the catch-all series
    `unnamed(key)`. Large old counts thus cannot crowd out new ones, and the sum stays right.
    """
    counts[key] = counts.pop(key, 0) + amount
    while len(counts) > NAMED_SERIES_MAX:
        named = (one for one in counts if one != unnamed(one))
        smallest = min(islice(named, NAMED_SERIES_MAX // 2), key=counts.__getitem__)
        rest = unnamed(smallest)
        counts[rest] = counts.get(rest, 0) + counts.pop(smallest)


async def watch_loop(counters: NodeCounters) -> None:
    """Measures stalls of the event loop, by how late a periodic timer fires.

    A stall appears up to one interval shorter than it was. The loop counts as busy during a stall,
    except for the time in which its thread waited for a core.
    """
    loop = asyncio.get_running_loop()
    with _core_waits() as waited_s:
        waited_before_s = waited_s()
        interval_s = _IDLE_PROBE_S
        period_began_at, cpu_s = loop.time(), time.thread_time()
        while True:
            pause_s = until_multiple_s(interval_s)
            due = loop.time() + pause_s
            await asyncio.sleep(pause_s)
            if (period_s := loop.time() - period_began_at) >= _BUSY_PERIOD_S:
                is_busy = time.thread_time() - cpu_s > _BUSY_SHARE * period_s
                interval_s = _LOOP_PROBE_S if is_busy else _IDLE_PROBE_S
                period_began_at, cpu_s = loop.time(), time.thread_time()
            gap_s = max(0.0, loop.time() - due)
            waited_now_s = waited_s()
            counters.loop_gap_seconds.observe(gap_s)
            if gap_s > _WARNING_GAP_S:
                text = "this node stood still for %.1f s: it lacked a processor, memory or its disk"
                logger.warning(text, gap_s)
            busy_s = gap_s - (waited_now_s - waited_before_s)
            counters.loop_busy_max_seconds = max(counters.loop_busy_max_seconds, busy_s)
            waited_before_s = waited_now_s


def thread_busy_s() -> float:
    """Returns the total time for which this thread has run, or has waited for a core."""
    with _core_waits() as waited_s:
        return time.thread_time() + waited_s()


@contextmanager
def _core_waits() -> Iterator[Callable[[], float]]:
    """Yields a function that returns the seconds for which this thread has waited for a core. It
    always returns 0 if the kernel does not report them."""
    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
    except OSError:
        yield lambda: 0.0
        return
    try:
        yield lambda: int(os.pread(descriptor, 64, 0).split()[1]) / 1e9
    finally:
        os.close(descriptor)
