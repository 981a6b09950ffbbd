"""Divides an Append with `dedup_ids` into the parts that the machine checks one by one.

A part is one record with an id, or consecutive records without. Before machine version 10 each part
was a command of its own, so a batch gets the same answers whichever way it is repeated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.partition.commands import Append, Appended, CommandRefused, ProducerSequence


def dedup_ranges(dedup_ids: Sequence[bytes]) -> Iterator[range]:
    """Yields the range of record indexes of each part in the batch."""
    first = 0
    count = len(dedup_ids)
    for end in range(1, count + 1):
        if end == count or dedup_ids[first] or dedup_ids[end]:
            yield range(first, end)
            first = end


def sequence_at(producer: ProducerSequence | None, index: int) -> ProducerSequence | None:
    """Returns the identity of the part of a batch that begins at `index`."""
    if producer is None:
        return None
    sequence = producer.base_sequence + index
    return ProducerSequence(producer.producer_id, producer.epoch, sequence, producer.rules)


def parts_of(append: Append) -> Iterator[Append]:
    """Yields each part as a command without a body. Only the last has the producer's state."""
    for indexes in dedup_ranges(append.dedup_ids):
        yield Append(
            append.stamp,
            b"",
            len(indexes),
            sequence_at(append.producer, indexes.start),
            append.producer_state if indexes.stop == append.record_count else b"",
            append.dedup_ids[indexes.start],
            partition_epoch=append.partition_epoch,
        )


def add_answer(
    parts: list[tuple[int, Appended | CommandRefused]],
    count: int,
    answer: Appended | CommandRefused,
) -> None:
    """Appends the answer for `count` records to `parts`, or extends the last part if it can."""
    last_count, last = parts[-1] if parts else (0, None)
    if isinstance(last, Appended) and isinstance(answer, Appended):
        is_adjacent = last.base_offset + last_count == answer.base_offset
        has_same_time = last.append_time_ms == answer.append_time_ms
        if is_adjacent and has_same_time and last.duplicate == answer.duplicate:
            last.record_count += count
            parts[-1] = last_count + count, last
            return
    elif last == answer:
        parts[-1] = last_count + count, answer
        return
    parts.append((count, answer))
