"""Marks where the parsers and converters of SQS may pause."""

from __future__ import annotations

from node.api.work import Steps

STEP_BYTES = 64 << 10  # Any pass over this many bytes takes a few milliseconds at most.
_BYTES_PER_US = 100


def pass_over(size: int) -> Steps[None]:
    """Precedes or follows work on each byte of a value, unless that is short."""
    if size >= STEP_BYTES:
        yield size // _BYTES_PER_US
