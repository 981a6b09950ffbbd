"""Marks where the parsers and converters of SQS may pause."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from node.api.work import Steps

STEP_BYTES = 64 << 10  # Any pass over this many bytes takes a few milliseconds at most.
_BYTES_PER_US = 100


def pass_over(size: int) -> Steps[None]:
    """Precedes or follows work on each byte of a value, unless that is short."""
    if size >= STEP_BYTES:
        yield size // _BYTES_PER_US


def slices(text: str) -> Iterator[str]:
    return (text[at : at + STEP_BYTES] for at in range(0, len(text), STEP_BYTES))


def append_parts(body: bytearray, parts: Iterable[bytes]) -> Steps[None]:
    """Joining the parts at the end would be one long step."""
    paused_at = len(body)
    for part in parts:
        body += part
        if len(body) - paused_at >= STEP_BYTES:
            paused_at = len(body)
            yield from pass_over(STEP_BYTES)
