"""Parses and formats the ids of stream entries.

Clients write an id as `MILLISECONDS-SEQUENCE`. Here it is one integer, with the milliseconds in
the upper 64 bits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from node.api.redis_streams.entries import ID_MAX, SEQUENCE_MAX
from node.protocols.redis.handlers import CommandError

INVALID_ID = "ERR Invalid stream ID specified as stream command argument"


_ID_BYTES_MAX = 127
# Redis uses strtoull, which accepts a sign and leading space. It refuses only plain negatives.
_NUMBER = re.compile(rb"\s*[+-]?[0-9]+")
_NEGATIVE = re.compile(rb"-[1-9][0-9]*")


def format_id(entry_id: int) -> bytes:
    return b"%d-%d" % (entry_id >> 64, entry_id & SEQUENCE_MAX)


def format_ids(ids: Sequence[int]) -> Iterable[bytes]:
    """Formats the milliseconds only once if the ids are consecutive, as those of a batch are."""
    if type(ids) is not range or ids.step != 1 or ids.start >> 64 != ids.stop >> 64:
        return map(format_id, ids)
    sequences = range(ids.start & SEQUENCE_MAX, ids.stop & SEQUENCE_MAX)
    template = b"%d-%%d" % (ids.start >> 64)
    return map(template.__mod__, sequences)


def parse_id(text: bytes, missing_seq: int = 0, *, strict: bool = True) -> int:
    """Parses an id, whose sequence defaults to `missing_seq`. Raises CommandError.

    Without `strict`, `-` and `+` stand for the lowest and the highest id.
    """
    if not strict and text in (b"-", b"+"):
        return 0 if text == b"-" else ID_MAX
    if len(text) > _ID_BYTES_MAX:
        raise CommandError(INVALID_ID)
    ms, dash, sequence = text.partition(b"-")
    return _number(ms) << 64 | (_number(sequence) if dash else missing_seq)


def parse_range(start: bytes, end: bytes) -> tuple[int, int]:
    """Returns the first and the last id of an interval, both inclusive. Raises CommandError."""
    if (first := _bound(start, 0, 1)) > ID_MAX:
        raise CommandError("ERR invalid start ID for the interval")
    if (last := _bound(end, SEQUENCE_MAX, -1)) < 0:
        raise CommandError("ERR invalid end ID for the interval")
    return first, last


def _bound(text: bytes, missing_seq: int, step: int) -> int:
    """Parses one end of an interval. An exclusive end, `(ID`, is moved inwards by `step`."""
    if len(text) > 1 and text.startswith(b"("):
        return parse_id(text[1:], missing_seq) + step
    return parse_id(text, missing_seq, strict=False)


def _number(text: bytes) -> int:
    if not text.isdigit() and (not _NUMBER.fullmatch(text) or _NEGATIVE.fullmatch(text)):
        raise CommandError(INVALID_ID)
    value = int(text)
    if abs(value) > SEQUENCE_MAX:
        raise CommandError(INVALID_ID)
    return value & SEQUENCE_MAX
