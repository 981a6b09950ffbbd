"""Gives the records of one lease separate deadlines.

Receipts contain the lease id, so a lease cannot be split when some of its records are extended.
Instead, it groups its records by deadline. Deadlines are log times; 0 means the session's end.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise

from node.partition.queues.rows import Lease

# Every settlement visits all deadlines of its lease. Beyond this number, the two closest merge
# into the later one, so that no record expires early.
DEADLINES_MAX = 128


def with_deadline(lease: Lease, bits: int, expires_at_ms: int) -> Lease:
    """Returns the lease with a new deadline for the records in `bits`."""
    groups = {at_ms: held & ~bits for at_ms, held in _deadlines(lease) if held & ~bits}
    groups[expires_at_ms] = groups.get(expires_at_ms, 0) | bits
    if len(groups) > DEADLINES_MAX:
        neighbours = pairwise(sorted(filter(None, groups)))
        earlier_ms, later_ms = min(neighbours, key=lambda pair: pair[1] - pair[0])
        groups[later_ms] |= groups.pop(earlier_ms)
    return _regrouped(lease, lease.bits, sorted(groups.items()))


def reduced_to(lease: Lease, bits: int) -> Lease:
    """Returns the lease with only the records in `bits`, which must not be empty."""
    if lease.deadlines:
        return _regrouped(lease, bits, lease.deadlines)
    # Every partial acknowledgement comes here, and the constructor is faster than replace().
    return Lease(
        lease.base_offset, bits, lease.history, lease.session, lease.expires_at_ms, lease.expired
    )


def overdue(lease: Lease, now_ms: int) -> int:
    """Returns the bits of the records whose deadline has passed."""
    return sum(bits for at_ms, bits in _deadlines(lease) if 0 < at_ms <= now_ms)


def deadline_of(lease: Lease, offset: int) -> int:
    """Returns the deadline of one record that the lease holds."""
    shift = offset - lease.base_offset
    return next(at_ms for at_ms, bits in _deadlines(lease) if (bits >> shift) & 1)


def _deadlines(lease: Lease) -> tuple[tuple[int, int], ...]:
    """Returns each deadline with the bits of its records."""
    return lease.deadlines or ((lease.expires_at_ms, lease.bits),)


def _regrouped(lease: Lease, bits: int, groups: Iterable[tuple[int, int]]) -> Lease:
    """Returns the lease with only the records in `bits`, and their deadlines from `groups`."""
    deadlines = tuple((at_ms, held & bits) for at_ms, held in groups if held & bits)
    return replace(
        lease,
        bits=bits,
        expires_at_ms=next((at_ms for at_ms, _ in deadlines if at_ms), 0),
        deadlines=deadlines if len(deadlines) > 1 else (),
    )
