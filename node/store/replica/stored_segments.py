"""Lets a machine read the checkpoint segments that it does not keep in memory.

These are the failures of kept dead letters (partition/queues/stored_failures.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from cluster.interfaces import CorruptRow
from node.partition.queues.stored_failures import LEFT_IN_STORE, is_failures_segment

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class StoredSegments:
    """Implements SegmentStore. `read_stored` may raise CorruptRow."""

    read_stored: Callable[[bytes], bytes | None]
    request_checkpoint: Callable[[], None]

    def read(self, name: bytes) -> bytes | None:
        try:
            return self.read_stored(name)
        except CorruptRow as error:
            logger.warning("the reasons of some kept dead letters are lost: %s", error)
            return None


def without_failures(segments: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Yields the segments of a stored checkpoint as a machine with a SegmentStore restores them."""
    for name, data in segments:
        yield name, LEFT_IN_STORE if is_failures_segment(name) else data
