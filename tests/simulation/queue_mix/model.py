"""Derives what a queue may and must deliver from its records and its replicated state.

The model reads nothing from the scheduler, the credit windows or the demand pools that it checks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from node.delivery.queue.scheduling import key_order
from node.delivery.queue.scheduling.delay import TICK_MS
from node.partition.offset_bits import offsets_of
from node.partition.queues import queue as queue_module
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row


@dataclass
class Job:
    """Describes a stored record. `key` is empty unless the queue is ordered by key.

    From `may_expire_at_ms` on, it may have outlived the TTL of a present or an earlier policy.
    """

    key: bytes
    is_wanted: bool
    due_at_ms: int = 0
    expires_at_ms: float = math.inf
    group: bytes | None = None
    was_acknowledged: bool = False
    sent_at_ms: int = 0
    may_expire_at_ms: float = math.inf


def by_offset[R: Row](rows: Mapping[int, R]) -> dict[int, R]:
    return {n: row for row in rows.values() for n in offsets_of(row.base_offset, row.bits)}


def deliverable(
    queue: Queue, jobs: list[Job], settings: Mapping[str, Any], now_ms: int
) -> Iterator[int]:
    """Yields the offsets that no policy and no documented limit holds back. Those of a message
    group wait for its owner, which the replicated state does not name."""
    if queue.is_backpressured or queue.leased_records >= settings["leased_records_max"]:
        return
    waiting, leased = by_offset(queue.waiting), by_offset(queue.leases)
    blocked = {jobs[offset].key for offset in leased}
    started = [n for n, row in waiting.items() if row.history.delivery_count or not row.due_at_ms]
    is_full = (
        queue.row_count > vars(queue_module)["QUEUE_ROWS_MAX"] * 9 // 10
        or sum(bool(jobs[n].key) for n in (*started, *leased)) >= key_order.KEY_GROUPS_MAX
    )
    for offset in sorted(started if is_full else (*waiting, *range(queue.cursor, len(jobs)))):
        job, row = jobs[offset], waiting.get(offset)
        if not job.is_wanted or job.due_at_ms > now_ms or (job.key and job.key in blocked):
            continue
        if job.expires_at_ms <= now_ms or job.group is not None:
            continue
        blocked.add(job.key)
        retry_at_ms = row.due_at_ms if row is not None and row.history.delivery_count else 0
        if max(job.due_at_ms + TICK_MS, retry_at_ms) <= now_ms < job.may_expire_at_ms:
            yield offset


def check_key_order(queue: Queue, jobs: list[Job]) -> None:
    """Checks that each key is leased once, and that only delayed records were overtaken."""
    keyed = [offset for offset in by_offset(queue.leases) if jobs[offset].key]
    leased = {jobs[offset].key: offset for offset in keyed}
    assert len(leased) == len(keyed), f"two of the leased offsets {keyed} have the same key"
    for offset in by_offset(queue.waiting):
        job = jobs[offset]
        assert job.due_at_ms or leased.get(job.key, 0) <= offset, f"{offset} was overtaken"


def check_groups(queue: Queue, jobs: list[Job]) -> None:
    """Checks that one session holds all leased records of a message group."""
    holders: dict[bytes, int] = {}
    for offset, lease in by_offset(queue.leases).items():
        if (group := jobs[offset].group) is not None:
            assert holders.setdefault(group, lease.session) == lease.session, f"{group!r} is split"
