"""Remembers which queues a mirror fills by draining another broker, so that they do not expire.

Every mirror stores its progress in the catalog, as opaque bytes called its *position*. A draining
mirror lists the numbers of the queues' subscriptions there. A queue is thus also kept while the
mirror is paused or its source is unreachable.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from functools import lru_cache

from node.store.metadata.mirrors.model import FOLLOWING_PHASES, MIRRORS_MAX
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.topics.model import Subscription

_PREFIX = b"\0queues"  # The positions of other mirrors never begin like this.
_NUMBER = struct.Struct("<Q")


def drain_position(subscriptions: Collection[int]) -> bytes:
    return _PREFIX + b"".join(map(_NUMBER.pack, sorted(subscriptions)))


@lru_cache(maxsize=2 * MIRRORS_MAX)
def drained_subscriptions(position: bytes) -> frozenset[int]:
    if not position.startswith(_PREFIX):
        return frozenset()
    return frozenset(number for (number,) in _NUMBER.iter_unpack(position[len(_PREFIX) :]))


def drain_positions(catalog: MirrorTables) -> list[bytes]:
    """Returns the positions of the drains that have not ended."""
    rows = (row for row in catalog.mirrors.values() if row.phase in FOLLOWING_PHASES)
    return [row.position for row in rows if row.position.startswith(_PREFIX)]


def is_drained(catalog: MirrorTables, row: Subscription) -> bool:
    return any(
        row.number in drained_subscriptions(position) for position in drain_positions(catalog)
    )
