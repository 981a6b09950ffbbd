"""Describes what a leader changes in one queue, as part of a Deliver command.

Each pass of the leader's scheduler makes a QueueUpdate, which batches the settlements that have
arrived with the new leases. update_applier.py applies it. The fields use these terms:

- The *cursor* is the offset from which the queue has neither leased nor scheduled any record.
- A *waiting row* has an id, and holds records below the cursor that await a delivery on equal
  terms, such as a retry at the same time.
- A *lease* has an id, and lends records to a *session*, which is a consumer known by a number.
- A range has `count` consecutive records from the offset `first` on.
- To *give up* records is to make them dead letters, which the queue numbers consecutively.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from node.partition.accounts.account import Cause

# As a `lease_ms` in QueueUpdate.extended, from machine version 7 on: the records expire in that
# update. An older machine lets them expire a millisecond later.
EXPIRE_NOW = 1
LEASE_EXPIRED = "the lease expired"  # the reason of such a failed attempt
# The `evicted_reason` by which delayed messages leave the queue that holds them for a JMS topic.
DUE = "due"
CLIENT_EXPIRED = "Message Expired"  # the reason of a record that has expired in a JMS client
# Protocol adapters reject records with these reasons if they need no dead letter from the queue.
DISCARDED_EXPIRED = "%expired"
DISCARDED_UNDELIVERABLE = "%undeliverable"
STORED_BY_ADAPTER = "%dead-lettered"  # Only releases before machine version 25 send it.
# The cause of each, and whether the record counts as dead-lettered.
FINAL_REASONS = {
    DISCARDED_EXPIRED: (Cause.TTL, False),
    DISCARDED_UNDELIVERABLE: (Cause.REJECTION, False),
    STORED_BY_ADAPTER: (Cause.REJECTION, True),
}
# Begins the reason of a rejection that goes to ActiveMQ.DLQ unless its queue has a target.
DEFAULT_TARGET_PREFIX = "%default:"
# With these reasons, a client of another protocol has asked to discard a record unless its queue
# has a target.
REJECTED = "rejected"
SHARE_REJECTED = "the consumer rejected the record"
DISCARDING_REASONS = (REJECTED, SHARE_REJECTED)
# Begins a reason that would otherwise discard the record, although its consumer has not asked to.
KEEP_PREFIX = "%keep:"
RECLAIM_PREFIX = "%reclaimed-"


def shown_reason(reason: str) -> str:
    """Returns the reason of a dead letter or a failed attempt as its consumer has given it."""
    return reason.removeprefix(DEFAULT_TARGET_PREFIX).removeprefix(KEEP_PREFIX)


def backoff_ms(failed_attempts: int, first_ms: int, longest_ms: int) -> int:
    """Returns the retry delay of any kind of queue, which doubles with each earlier failure.
    The state machine uses it, so a change needs a new machine version."""
    return min(first_ms << min(failed_attempts, 40), longest_ms)


def reclaim_session_id(lease_id: int) -> str:
    """Names the session that holds the records reclaimed from a lease. No pull has such a name."""
    return f"{RECLAIM_PREFIX}{lease_id}"


class SettlementOutcome(IntEnum):
    """Mirrors quorumq.v1.SettlementOutcome."""

    SETTLED = 1
    ALREADY_SETTLED = 2
    LEASE_LOST = 3
    NOT_FOUND = 4
    LEASE_TOO_LONG = 5


@dataclass(slots=True)
class SessionOpening:
    """Opens a session or updates its settings. rows.Session explains the fields."""

    session_id: str
    timeout_ms: int
    consumer_name: str = ""


@dataclass(slots=True)
class GiveUp:
    """Dead-letters leased records at their consumer's request. A `count` of 0 means the whole
    lease. `headers` are added to the dead letters and are opaque here."""

    lease_id: int
    first: int
    count: int
    reason: str = ""
    headers: bytes = b""


@dataclass(slots=True)
class QueueAcks:
    """Lists the records of one queue that a transaction settles when it commits.

    `acknowledged` has three numbers for each range: lease id, first, count. No count is 0, here or
    in `given_up`. An abort is a failed attempt, and the last if it reaches `failed_attempts_max`.
    """

    subscription_id: str
    failed_attempts_max: int = 0
    acknowledged: tuple[int, ...] = ()
    given_up: tuple[GiveUp, ...] = ()


@dataclass(slots=True)
class RecordGroup:
    """Selects records of a range that are scheduled alike: bit i stands for the i-th record.

    They may be leased from wall time `due_at_ms` on, or at once if it is 0. `is_unwanted` means
    that the subscription's filter excludes them. `tenant` is the leader's number for their owner.
    They are added to the waiting row `joins` if it still exists and has the same attributes.

    From machine version 5 on, `is_deferred` means that `due_at_ms` is only the earliest due time of
    the records. They may join a row with another due time, which keeps the earlier one. From
    version 27 on, the same holds for every `expires_at_ms` but 0.
    """

    bits: int
    priority: int = 0
    due_at_ms: int = 0
    expires_at_ms: int = 0
    is_unwanted: bool = False
    tenant: int = 0
    joins: int = 0
    is_deferred: bool = False


@dataclass(slots=True)
class Sorting:
    """Divides the records at the cursor into groups. Each record belongs to exactly one.

    From machine version 5 on, the groups may instead take delayed records that have become due from
    the waiting row `source`, which begins at `first`. The rest of that row is then due at
    `source_due_at_ms`. From machine version 17 on, they may also take records that were delivered
    before, which change nothing but their expiry.
    """

    first: int
    count: int
    groups: tuple[RecordGroup, ...]
    source: int = 0
    source_due_at_ms: int = 0


@dataclass(slots=True)
class Selection:
    """Leases some records of a waiting row: bit i stands for the row's base offset + i."""

    session: int
    lease_ms: int
    source: int
    bits: int


@dataclass(slots=True)
class Eviction:
    """Names records of a waiting row, as a Selection does, that exceed the queue's length."""

    source: int
    bits: int


@dataclass(slots=True)
class ExpiredPart:
    """Names the expired records of a waiting row, if any, and the earliest expiry of the rest."""

    source: int
    bits: int
    rest_expires_at_ms: int


@dataclass(slots=True)
class GrantsAhead:
    """Leases records whose appends were proposed, but not yet applied, when the update was planned.
    `granted` is a column as in QueueUpdate. If one of the appends stored nothing, the partition
    does not end at `next_offset`, and all these leases are ignored."""

    next_offset: int
    granted: tuple[int, ...]


class LetterRoute(NamedTuple):
    """Names a dead-letter exchange, and any routing key that replaces a letter's own.

    If the queue has lost that exchange, the route serves only the numbers below `end_number`.
    """

    exchange: str
    routing_key: str | None = None
    end_number: int = 0


@dataclass(slots=True)
class LetterCopies:
    """Names dead letters that were routed to a queue. `path` is empty if it has stored them, and
    otherwise identifies the queue, its topic and the exchanges before it as they were then."""

    queue: str
    path: str
    bits: int


@dataclass(slots=True)
class QueueUpdate:
    """Lists the changes to one queue, which are applied in the order of the fields.

    An update may have thousands of entries, so many fields are *columns*: flat tuples with a fixed
    group of numbers for each entry. For example, `settled=(7, 100, 2, 9, 0, 0)` has two entries of
    the layout (lease id, first, count). Entry number 0 settles the offsets 100 and 101 of lease 7.
    Entry number 1 settles all that lease 9 still holds, as its count is 0. Flags are 0 or 1.

    Stored layouts cannot change, so newer fields refer to the entries of older ones by number.
    """

    queue: int  # the queue's number in its partition
    failed_attempts_max: int = 0  # A record that fails this often is given up. 0 is no limit.
    opened: tuple[SessionOpening, ...] = ()
    # Acknowledged records. Column: (lease id, first, count).
    settled: tuple[int, ...] = ()
    # Records to deliver again. Column: (lease id, first, count, has failed, due wall time).
    returned: tuple[int, ...] = ()
    given_up: tuple[GiveUp, ...] = ()
    # New deadlines. Column: (lease id, lease_ms). With 0 ms, a lease lasts as long as its session.
    extended: tuple[int, ...] = ()
    # Sessions that end. Column: (session, is lost).
    closed: tuple[int, ...] = ()
    expired: tuple[int, ...] = ()  # ids of leases whose deadline has passed
    dropped: tuple[int, ...] = ()  # ids of waiting rows whose time to live has passed
    sorted: tuple[Sorting, ...] = ()
    dead_lettered_below: int = 0  # All dead letters with lower numbers are stored in their topic.
    # New leases. Column: (session, lease_ms, waiting row id or 0 for the cursor, first, count).
    granted: tuple[int, ...] = ()
    ahead: GrantsAhead | None = None
    selected: tuple[Selection, ...] = ()

    # From machine version 3 on:
    dropped_reason: str = ""  # `dropped` rows are given up for this reason, or settled without one.
    keeps_attempts: bool = False  # The time and the reason of each failure are kept.
    reasons: tuple[tuple[int, str], ...] = ()  # (entry number in `returned`, why it has failed)
    retry_rows_max: int = 0  # From this many waiting rows on, unless 0, failed records share rows.

    # From machine version 5 on:
    # Restricts extensions to some records. Column: (entry number in `extended`, first, count).
    extended_ranges: tuple[int, ...] = ()
    # Sessions without a stream. If their leases expire, the consumer counts as lost. From machine
    # version 30 on, their records can become suspects even with `counts_every_delivery`.
    disconnected: tuple[int, ...] = ()
    # The topic has no other partition, so a lost consumer held only the records known here.
    is_only_partition: bool = False

    # From machine version 7 on:
    settles_waiting: bool = False  # `settled` may name a waiting row that was delivered before.
    counts_every_delivery: bool = False  # Every lease that ends unacknowledged is a failed attempt.
    lease_total_ms_max: int = 0  # from a delivery to its extended deadline; 0 is no limit
    undelivered: tuple[int, ...] = ()  # entry numbers in `returned` whose delivery is not counted

    # From machine version 9 on:
    evicted: tuple[Eviction, ...] = ()
    evicted_reason: str = ""  # `evicted` is given up for this reason, or settled without one.
    # The consumers behind each session. Column: (session, consumer count, is exclusive).
    presence: tuple[int, ...] = ()
    had_consumer: bool = False  # The queue has had a consumer. It remembers this once it is set.
    # Leases with lower ids precede a purge, so their `undelivered` records are not requeued.
    purged_below: int = 0

    # From machine version 10 on:
    # Late extensions, each of which leases one record again after its lease has expired. Column:
    # (entry number in `extended`, id of the record's waiting row or 0 if it is a dead letter).
    reclaimed: tuple[int, ...] = ()

    # From machine version 16 on:
    # Entry numbers in `returned` that a stopping node has released. They are no failed attempts.
    # Only a first delivery is counted, so the next consumer learns that another may have seen it.
    interrupted: tuple[int, ...] = ()

    # From machine version 17 on:
    # What records that are leased from the cursor keep if they return to the queue.
    # Column: (`first` of their entry in `granted`, priority, expiry time).
    grant_terms: tuple[int, ...] = ()
    expiry_delays_ms: tuple[int, ...] = ()  # the first and the longest delay after a lease expires

    # From machine version 23 on:
    # Dead letters below `dead_lettered_below` that no destination has stored.
    # Column: (first number, end number).
    discarded_letters: tuple[int, ...] = ()

    # From machine version 25 on:
    # Dead letters below `dead_lettered_below` that stay in the queue.
    # Column: (first number, end number).
    waiting_letters: tuple[int, ...] = ()
    letter_route: LetterRoute | None = None  # The queue remembers it for later leaders.

    # From machine version 27 on:
    letter_series_from: int = 0  # A series of dead letters begins here (letter_series.py).
    # All destinations of some waiting dead letters. Bit 0 stands for `letter_copies_from`.
    letter_copies: tuple[LetterCopies, ...] = ()
    letter_copies_from: int = 0
    dropped_parts: tuple[ExpiredPart, ...] = ()  # for the `dropped` rows that keep some records

    # From machine version 30 on (kept_letters.py):
    kept_letters: tuple[int, ...] = ()  # Column: (first number, end number).
    resumed_letters: bytes = b""  # their failures under the ids of their rows, by `encode_rows`
