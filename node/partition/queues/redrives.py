"""Tracks dead letters that return to the subscription that gave them up.

    stored ──Redrive──► in transit ──stored at the subscription──► departed
      ▲                     │
      └──the subscription was deleted

This module serves both ends: the dead-letter partition that they leave, and the source partition,
where they become records for one subscription only. Their departure is logged first, with a number
for each. The source remembers the last number (dead_letters.py), and so detects a repeat. Departed
letters are hidden from readers, and trimmed once all earlier records are.

An *operation* is one redrive that a user has requested. It consists of *transfers*, each of which
moves some letters to one partition, between a Redrive and an EndRedrive command.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, replace

from node.partition.commands import CommandRefused, EndRedrive, Reason, Redrive, Redriven
from node.partition.offset_bits import SettledOffsets, bytes_of, range_bits
from node.partition.queues.tables import SKIPPED_LETTER_NUMBERS
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_CORE = b"redrives/core"
_DEPARTED = b"redrives/departed/"
# The core segment is a head, followed by a transfer if there is one. `_encode` lists their fields.
_HEAD = struct.Struct("<QQQQQQQ")
_TRANSFER = struct.Struct("<QQIIHH")
# From machine version 30 on, a transfer with `kept_by` or a replacement adds the size of `kept_by`,
# `are_unsettled`, `moves_backlog` and the size of the replacement.
_OPTIONS = struct.Struct("<H??I")


@dataclass(frozen=True, slots=True)
class DepartingLetters:
    """Describes letters in transit. Bit i of `bits` stands for `base_offset` + i. The lowest letter
    has `first_number`, and the others follow consecutively."""

    first_number: int
    base_offset: int
    bits: int
    subscription_id: str
    topic_id: str
    partition: int
    # These are as in Redrive.
    kept_by: str = ""
    are_unsettled: bool = False
    moves_backlog: bool = False
    replacement: bytes = b""


class Redrives:
    """Holds a partition's redrive state. Only one transfer is `departing` at a time, so the numbers
    arrive in order."""

    def __init__(self) -> None:
        self.departing: DepartingLetters | None = None
        self.departed = SettledOffsets()  # Its "unsettled" offsets are the letters still here.
        self._operation = 0  # the number of the latest redrive
        self._end_offset = 0  # It covers the dead letters below this offset.
        self._moved_count = 0  # It has moved this many, including those in transit.
        self._next_number = 1  # of the next dead letter to depart
        # The latest range of returned records is _returned_from <= offset < _returned_to.
        self._returned_from = 0
        self._returned_to = 0
        self._has_changed = False

    # --- in the dead-letter topic ----------------------------------------------------------------

    def begin(self, command: Redrive, *, next_offset: int) -> Redriven | CommandRefused:
        """Applies Redrive. Its records are ignored while another transfer is under way."""
        if command.operation < self._operation:
            return CommandRefused(Reason.OPERATION_CONFLICT, "a later redrive has begun")
        if command.operation > self._operation and self.departing is not None:
            text = "dead letters of the redrive before are still on their way"
            return CommandRefused(Reason.OPERATION_CONFLICT, text)
        self._has_changed = True
        if command.operation > self._operation:
            self._operation = command.operation
            self._end_offset = next_offset
            self._moved_count = 0
        bits = command.bits
        if not command.kept_by:
            bits = self.departed.unsettled(command.base_offset, bits)
        if bits and self.departing is None:
            self._moved_count += bits.bit_count()
            if command.subscription_id:
                self.departing = DepartingLetters(
                    self._next_number,
                    command.base_offset,
                    bits,
                    command.subscription_id,
                    command.topic_id,
                    command.partition,
                    command.kept_by,
                    command.are_unsettled,
                    command.moves_backlog,
                    command.replacement,
                )
                self._next_number += bits.bit_count()
            elif not command.kept_by:  # Letters without a destination are deleted.
                self.departed.add(command.base_offset, bits)
        return Redriven(self._end_offset, self._moved_count)

    def forget_operation(self) -> None:
        """Prepares a backup for a cluster that numbers its operations anew. Dead letters that were
        on their way stay here."""
        self.departing = None
        self._operation = min(self._operation, 1)  # `is_used` must keep its value.

    def continue_promoted(self, letters: DepartingLetters | None, ids: Mapping[str, str]) -> None:
        """Resumes, in a promoted mirror, a transfer that the mirrored cluster had begun.

        `ids` maps that cluster's ids to ours, and must include the destination. Later transfers
        skip the numbers that the other cluster may have used.
        """
        self._next_number += SKIPPED_LETTER_NUMBERS
        if letters is not None and letters.topic_id in ids and letters.subscription_id in ids:
            self.departing = replace(
                letters,
                topic_id=ids[letters.topic_id],
                subscription_id=ids[letters.subscription_id],
                kept_by=ids.get(letters.kept_by, letters.kept_by),
            )

    def state_of(self, operation: int) -> Redriven | None:
        """Returns an operation's progress, or None if it has not begun or was superseded."""
        is_last = operation == self._operation
        return Redriven(self._end_offset, self._moved_count) if is_last else None

    def end(self, command: EndRedrive) -> Redriven:
        """Applies EndRedrive. A repeat changes nothing."""
        letters = self.departing
        if letters is not None and letters.first_number == command.number:
            self._has_changed = True
            self.departing = None
            if not command.have_arrived:
                self._moved_count -= letters.bits.bit_count()
            elif not letters.kept_by:
                self.departed.add(letters.base_offset, letters.bits)
        return Redriven(self._end_offset, self._moved_count)

    def holds(self, subscription_id: str) -> bool:
        """Returns whether a move is taking records from this queue's backlog. The queue then leases
        and drops nothing, because a record could otherwise leave it twice."""
        letters = self.departing
        return letters is not None and letters.moves_backlog and letters.kept_by == subscription_id

    @property
    def is_used(self) -> bool:
        """Whether a redrive has ever begun in this partition."""
        return self._operation > 0

    @property
    def has_returned(self) -> bool:
        """Whether the partition has ever stored records for a single subscription."""
        return self._returned_to > 0

    def present(self, first: int, count: int) -> int:
        """Returns the bits of those of the records that readers still see."""
        return self.departed.unsettled(first, range_bits(0, count))

    def trim(self, first_offset: int) -> None:
        """Notes a trim, from which `needed_from` has excluded the letters in transit."""
        self._has_changed |= self._has_segment
        self.departed.raise_to(first_offset)

    def needed_from(self, first_offset: int) -> int:
        """Lowers the target of a trim, so that it spares the letters in transit."""
        return min(first_offset, self.departing.base_offset) if self.departing else first_offset

    def needs(self, first: int, end: int) -> bool:
        """Returns whether first <= offset < end overlaps the letters in transit."""
        letters = self.departing
        return letters is not None and (
            letters.base_offset < end and first < letters.base_offset + letters.bits.bit_length()
        )

    # --- in the source topic ---------------------------------------------------------------------

    def returned(self, base_offset: int, next_offset: int) -> None:
        """Notes that the records in this range are addressed to one subscription only."""
        if self._returned_to != base_offset:
            self._returned_from = base_offset
        self._returned_to = next_offset
        self._has_changed = True

    @property
    def last_returned(self) -> range:
        """The offsets of the latest range of records that came back. No later record did."""
        return range(self._returned_from, self._returned_to)

    def shared_end(self, next_offset: int) -> int:
        """Returns the offset after the last record that is visible to all subscriptions."""
        return self._returned_from if self._returned_to == next_offset else next_offset

    # --- checkpoints -----------------------------------------------------------------------------

    @property
    def _has_segment(self) -> bool:
        return bool(self._operation or self._returned_to or self._next_number > 1)

    def mark_all_changed(self) -> None:
        self._has_changed |= self._has_segment
        self.departed.mark_all_changed()

    def freeze(self) -> list[FrozenSegment]:
        if not self._has_changed:
            return []
        self._has_changed = False
        core = self._encode()
        return [(_CORE, lambda: core), *self.departed.freeze(_DEPARTED)]

    def restore(self, name: bytes, data: bytes) -> None:
        """Loads one segment. `core` arrives first."""
        if name == _CORE:
            self._decode(data)
        else:
            self.departed.restore(name, int(name.removeprefix(_DEPARTED), 16), data)

    def _encode(self) -> bytes:
        head = VERSION_BYTE + _HEAD.pack(
            self._operation,
            self._end_offset,
            self._moved_count,
            self._next_number,
            self._returned_from,
            self._returned_to,
            self.departed.floor,
        )
        letters = self.departing
        if letters is None:
            return head
        bits = bytes_of(letters.bits)
        topic_id = letters.topic_id.encode()
        subscription_id = letters.subscription_id.encode()
        transfer = _TRANSFER.pack(
            letters.first_number,
            letters.base_offset,
            letters.partition,
            len(bits),
            len(topic_id),
            len(subscription_id),
        )
        parts = [head, transfer, bits, topic_id, subscription_id]
        if letters.kept_by or letters.replacement:
            kept_by = letters.kept_by.encode()
            options = _OPTIONS.pack(
                len(kept_by), letters.are_unsettled, letters.moves_backlog, len(letters.replacement)
            )
            parts += (options, kept_by, letters.replacement)
        return b"".join(parts)

    def _decode(self, data: bytes) -> None:
        reader = SegmentReader(_CORE, data)
        (
            self._operation,
            self._end_offset,
            self._moved_count,
            self._next_number,
            self._returned_from,
            self._returned_to,
            departed_floor,
        ) = reader.numbers(_HEAD)
        self.departed.raise_to(departed_floor)
        if not reader.is_at_end:
            transfer = reader.numbers(_TRANSFER)
            number, base_offset, partition, bits_size, topic_size, id_size = transfer
            bits = int.from_bytes(reader.take(bits_size), "little")
            topic_id = reader.text(topic_size)
            subscription_id = reader.text(id_size)
            options = (0, 0, 0, 0) if reader.is_at_end else reader.numbers(_OPTIONS)
            keeper_size, are_unsettled, moves_backlog, replacement_size = options
            self.departing = DepartingLetters(
                number,
                base_offset,
                bits,
                subscription_id,
                topic_id,
                partition,
                kept_by=reader.text(keeper_size),
                are_unsettled=bool(are_unsettled),
                moves_backlog=bool(moves_backlog),
                replacement=bytes(reader.take(replacement_size)),
            )
