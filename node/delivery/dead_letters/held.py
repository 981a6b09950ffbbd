"""Estimates from its records how many dead letters a partition holds.

Settings tell where dead letters go today. Those that are stored outlive the policy, exchange or
queue that sent them. Counting them would take a scan, so this reads the two ends of the backlog.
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


class HeldLetters(NamedTuple):
    """Expired messages are counted apart, because they may only have been delayed."""

    failed: int = 0
    expired: int = 0


NO_LETTERS = HeldLetters()


def held_letters(
    catalog: TopicCatalog, topic: Topic, local: LocalReplica, pending: PendingLetters, count: int
) -> HeldLetters:
    """If the oldest and the newest of the `count` pending records are dead letters, all count as
    such. Raises CorruptRow."""
    machine = local.store.machine
    oldest = machine.live_offset(pending.next_candidate(machine.first_offset))
    end = min(machine.letters_end, machine.stable_offset)
    if not count or oldest >= end:
        return NO_LETTERS
    known = local.letter_reasons
    local.letter_reasons = {
        offset: known[offset] if offset in known else _reason_at(catalog, topic, local, offset)
        for offset in (oldest, end - 1)
    }
    if (reason := local.letter_reasons[oldest]) is None:
        return NO_LETTERS
    is_uniform = local.letter_reasons[end - 1] is not None
    letters = max(1, count - machine.count_records(end)) if is_uniform else 1
    is_expired = reason == DEATH_REASONS[DEATH_REASON_EXPIRED]
    return HeldLetters(expired=letters) if is_expired else HeldLetters(failed=letters)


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
