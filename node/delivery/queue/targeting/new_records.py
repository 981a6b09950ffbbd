"""Finds the consumer whose selector waits for a record that is about to be appended.

Selectors normally see a record only once it is stored and classified, so its lease takes a third
Raft round. A client that waits for a reply with a selector would notice that in every request. Its
record is therefore leased in its own Append, as it is for consumers without selectors.

The producer waits for this search, so it covers only a single small record and a few short
selectors. The scans find everything else.
"""

from __future__ import annotations

from node.base.filters.jms_fields import selector_lookup
from node.base.records.compression import COMPRESSED
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_sizes import fits_whole
from node.delivery.queue.targeting.targeting import Targeting
from node.log.produce.overflow import records_in
from node.partition.commands import Append

_BATCH_BYTES_MAX = 64 << 10
_SELECTORS_MAX = 16
_SELECTOR_LENGTH_MAX = 200


def waiting_consumer(targeting: Targeting, append: Append) -> AttachedConsumer | None:
    """Returns the consumer with a selector that `Targeting.lease` would give the Append's record
    to, or None if there is none or that is not cheap to tell."""
    size = len(append.batch)
    if append.record_count != 1 or size > _BATCH_BYTES_MAX or append.features & COMPRESSED:
        return None
    if append.origin or targeting.groups is not None or len(targeting.pool.scans) > _SELECTORS_MAX:
        return None
    (record,) = records_in(append)
    values = selector_lookup(record)
    candidates = []
    for (text, _), scan in targeting.pool.scans.items():
        ready = [one for one in scan.consumers if one.is_active and one.records_left > 0]
        if not ready:
            continue
        may_have_earlier = scan.matches.head() is not None or not targeting.is_exhausted(scan)
        if may_have_earlier or len(text) > _SELECTOR_LENGTH_MAX:
            return None
        if scan.selects(values):
            candidates += ready
    chosen = min(candidates, key=_turn_of, default=None)
    return chosen if chosen is not None and fits_whole(size, 1, chosen.limits) else None


def _turn_of(consumer: AttachedConsumer) -> tuple[int, int, int]:
    return -consumer.priority, consumer.rotation.served_at, consumer.number
