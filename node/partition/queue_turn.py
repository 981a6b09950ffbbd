"""What changes in a queue subscription in one turn of its leader: a part of the Deliver command."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

# As a `lease_ms` in QueueTurn.extended, from machine version 7 on: the records expire in that turn.
# An older machine lets them expire a millisecond later.
EXPIRE_NOW = 1
LEASE_EXPIRED = "the lease expired"  # the reason of such a failed attempt
RECLAIM_PREFIX = "%reclaimed-"


def reclaim_session_id(lease_id: int) -> str:
    """Names the session that holds the records reclaimed from a lease. No pull has such a name."""
    return f"{RECLAIM_PREFIX}{lease_id}"


class SettlementOutcome(IntEnum):
    """Of quorumq.v1.SettlementOutcome."""

    SETTLED = 1
    ALREADY_SETTLED = 2
    LEASE_LOST = 3
    NOT_FOUND = 4
    LEASE_TOO_LONG = 5


@dataclass(slots=True)
class SessionOpening:
    """`timeout_ms`: silent for longer, the session is lost. `consumer_name` is for people."""

    session_id: str
    timeout_ms: int
    consumer_name: str = ""


@dataclass(slots=True)
class GiveUp:
    """The consumer that holds these records wants them dead-lettered. `headers`: of the dead
    letters, opaque here. `count` 0 = all that the lease still holds."""

    lease_id: int
    first: int
    count: int
    reason: str = ""
    headers: bytes = b""


@dataclass(slots=True)
class RecordGroup:
    """Some of a run of records: bit i stands for the i-th. `due_at_ms`: wall time from which they
    may be leased, 0 = at once. `is_unwanted`: the subscription's filter leaves them out. `tenant`:
    a number by which the leader tells whose they are. `joins`: a waiting row that they become a
    part of, if it is still there and all this is the same.

    From machine version 5 on, `is_deferred` means that `due_at_ms` is only the earliest due time of
    the records. They may join a row with another due time, which keeps the earlier one."""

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
    """The next records that were never leased, each in one of the groups.

    From machine version 5 on, the groups may instead take delayed records that have become due from
    the waiting row `source`, which begins at `first`. The rest of that row is then due at
    `source_due_at_ms`."""

    first: int
    count: int
    groups: tuple[RecordGroup, ...]
    source: int = 0
    source_due_at_ms: int = 0


@dataclass(slots=True)
class Selection:
    """A lease of some records of a waiting row: bit i stands for the row's base offset + i."""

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
class GrantsAhead:
    """Leases of records that were proposed before the turn, and not applied when it was decided;
    `granted` is a column as in QueueTurn. If one of these appends came to nothing, the next offset
    is not `next_offset`, and all of it is void."""

    next_offset: int
    granted: tuple[int, ...]


@dataclass(slots=True)
class QueueTurn:
    """What changes in one queue, in the order of the fields. Columns of plain numbers, since there
    may be thousands (house §4a); `count` 0 = all that the lease still holds.

    `settled`: lease_id, first, count · `returned`: lease_id, first, count, whether it counts as a
    failure, wall time from which the records may be leased again · `extended`: lease_id, lease_ms
    (0 = with the session) · `closed`: session, whether it was lost · `expired`: lease_id ·
    `dropped`: waiting rows whose records have expired · `granted`: session, lease_ms, source (a
    waiting row, 0 = the next records never leased), first, count.

    `failed_attempts_max`: a record that fails this often is given up; 0 = never.
    `dead_lettered_below`: all dead letters with lower numbers are stored in their topic.
    From machine version 3 on:
    `dropped_reason`: for which those in `dropped` are given up; empty = they count as settled.
    `keeps_attempts`: of each failed attempt is kept when and why it was. `reasons`: why, by the
    number of the entry in `returned`. `retry_rows_max`: where more rows wait, records that failed
    share them; 0 = never.

    The next fields are ignored before machine version 5. `extended_ranges` restricts entries
    of `extended` to some records: entry number, first, count. `disconnected` lists sessions without
    a stream; if their leases expire, the consumer counts as lost. `is_only_partition` means that a
    lost consumer cannot have held records elsewhere.

    The fields after those are ignored before machine version 7. With `settles_waiting`, an entry
    of `settled` may name a waiting row whose records were delivered before. With
    `counts_every_delivery`, every lease that ends without an acknowledgement is a failed attempt.
    `lease_total_ms_max` limits the time from a delivery to its extended deadline, unless it is 0.
    `undelivered` numbers the entries of `returned` whose delivery is not counted.

    The next fields are ignored before machine version 9. The `evicted` records are given up
    for `evicted_reason`, or settled without one. `presence` has three numbers for each entry:
    session, the consumers that it stands for, whether they are exclusive. `had_consumer` is
    remembered. An undelivered lease with an id below `purged_below` is settled, not requeued.

    From machine version 10 on, `reclaimed` marks entries of `extended` that take back one expired
    record: entry number, and the waiting row that has the record, or 0 if it became a dead letter.
    """

    queue: int
    failed_attempts_max: int = 0
    opened: tuple[SessionOpening, ...] = ()
    settled: tuple[int, ...] = ()
    returned: tuple[int, ...] = ()
    given_up: tuple[GiveUp, ...] = ()
    extended: tuple[int, ...] = ()
    closed: tuple[int, ...] = ()
    expired: tuple[int, ...] = ()
    dropped: tuple[int, ...] = ()
    sorted: tuple[Sorting, ...] = ()
    dead_lettered_below: int = 0
    granted: tuple[int, ...] = ()
    ahead: GrantsAhead | None = None
    selected: tuple[Selection, ...] = ()
    dropped_reason: str = ""
    keeps_attempts: bool = False
    reasons: tuple[tuple[int, str], ...] = ()
    retry_rows_max: int = 0
    extended_ranges: tuple[int, ...] = ()
    disconnected: tuple[int, ...] = ()
    is_only_partition: bool = False
    settles_waiting: bool = False
    counts_every_delivery: bool = False
    lease_total_ms_max: int = 0
    undelivered: tuple[int, ...] = ()
    evicted: tuple[Eviction, ...] = ()
    evicted_reason: str = ""
    presence: tuple[int, ...] = ()
    had_consumer: bool = False
    purged_below: int = 0
    reclaimed: tuple[int, ...] = ()
