"""Computes the slot map of a topic that has grown.

The catalog applies this on every node, so its results must never change.
"""

from __future__ import annotations

import struct

_SLOTS_PER_PARTITION_MIN = 32  # so that the shares of two partitions differ by 3% at most


def grown_slot_map(owners: list[int], before: int, after: int) -> bytes:
    """Returns the map for `after` partitions, given the owner of each slot among `before`.

    Slots move only to added partitions, until all have an equal share. Doubling the map moves no
    key, because a hash modulo 2n determines the hash modulo n.
    """
    assert before < after, f"{before} partitions cannot grow to {after}"
    while len(owners) < _SLOTS_PER_PARTITION_MIN * after:
        owners = owners * 2
    share, larger = divmod(len(owners), after)
    capacity = [share + (partition < larger) for partition in range(before)]
    grown, moved = [], 0
    for owner in owners:
        if capacity[owner]:
            capacity[owner] -= 1
            grown.append(owner)
        else:
            grown.append(before + moved % (after - before))
            moved += 1
    return struct.pack(f"<{len(grown)}H", *grown)
