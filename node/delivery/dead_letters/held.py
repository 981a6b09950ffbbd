"""Estimates from its records how many dead letters a partition holds.

Settings tell where dead letters go today. Those that are stored outlive the policy, exchange or
queue that sent them. Counting them would take a scan, so this reads the two ends of the backlog,
and a few records before the last dead letter.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from cluster.interfaces import CorruptEntry
from node.base.records.batches import records_of
from node.base.records.deaths import DEATH_REASONS
from node.delivery.dead_letters.letters import may_be_letter
from node.delivery.dead_letters.pending import PendingLetters
from node.delivery.dead_letters.provenance import LetterRecognizer
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.tiering.errors import NotCached
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED
from quorumq.v1.records_pb2 import Record

_SAMPLE_RECORDS_MAX = 64
_SAMPLE_BYTES_MAX = 256 * 1024


class HeldLetters(NamedTuple):
    """Expired messages are counted apart, because they may only have been delayed."""

    failed: int = 0
    expired: int = 0


NO_LETTERS = HeldLetters()


def held_letters(
    catalog: TopicCatalog, topic: Topic, local: LocalReplica, pending: PendingLetters, count: int
) -> HeldLetters:
    """If the oldest and the newest of the `count` pending records are dead letters, all count as
    such. Otherwise only those in a sample count. Raises CorruptRow."""
    machine = local.store.machine
    oldest = machine.live_offset(pending.next_candidate(machine.first_offset))
    end = min(machine.letters_end, machine.stable_offset)
    if not count or oldest >= end:
        return NO_LETTERS
    sample = _sample(local, pending, oldest, end)
    known = local.letter_reasons
    local.letter_reasons = {
        offset: known[offset] if offset in known else _reason_at(catalog, topic, local, offset)
        for offset in sorted({*sample, end - 1})
    }
    reasons = local.letter_reasons
    expiry = DEATH_REASONS[DEATH_REASON_EXPIRED]
    if reasons[oldest] is not None and reasons[end - 1] is not None:
        letters = max(1, count - machine.count_records(end))
        is_expired = reasons[oldest] == expiry
        return HeldLetters(expired=letters) if is_expired else HeldLetters(failed=letters)
    found = [reasons[offset] for offset in sample if reasons[offset] is not None]
    expired = found.count(expiry)
    return HeldLetters(failed=len(found) - expired, expired=expired)


def _sample(local: LocalReplica, pending: PendingLetters, oldest: int, end: int) -> set[int]:
    """Returns `oldest` and the last pending offsets below `end`. It takes several of those only if
    they are cheap to read, and the partition is known to have received dead letters."""
    store = local.store
    first = max(oldest, end - _SAMPLE_RECORDS_MAX)
    if store.machine.origins.is_empty or _size(local, first, end) > _SAMPLE_BYTES_MAX:
        first = end - 1
    bits = pending.among(first, end - first)
    return {oldest, *(first + index for index in range(end - first) if bits >> index & 1)}


def _size(local: LocalReplica, first: int, end: int) -> int:
    """Returns the size of the batches that hold the offsets from `first` up to `end`."""
    return local.store.stored_bytes(first) - local.store.stored_bytes(end)


def _reason_at(catalog: TopicCatalog, topic: Topic, local: LocalReplica, offset: int) -> str | None:
    """Returns why a record was given up, or None if it is no dead letter or is not on this disk."""
    with suppress(CorruptEntry, NotCached):
        for stored in local.store.read(offset, bytes_max=0):
            row = stored.row
            if row.base_offset > offset or not local.store.machine.stored_bits(offset, 1):
                return None
            body = records_of(stored.batch)[offset - row.base_offset]
            if may_be_letter(body):
                recognizer = LetterRecognizer(catalog, topic, local)
                letter = recognizer.letter_of(Record.FromString(body), row)
                return None if letter is None else letter.reason
    return None
