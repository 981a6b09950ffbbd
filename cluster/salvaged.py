"""Keeps replicas from a damaged disk, or from a restored one (runs.py), out of their groups.

Such a *salvaged* replica may have forgotten entries that it acknowledged and votes that it cast. It
therefore neither campaigns nor answers Raft messages. That ends in one of two ways:

- Its group has a leader. The catalog then replaces it with a new, empty replica on the same node.
- A forced recovery chooses it as the best surviving copy (recovery.py).

All replicas that the node may have held count as salvaged, including those of which nothing is
left. Until the node has a current catalog, it cannot know which those are, so the mark covers every
replica id. It is then lowered to the ids that have been issued.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import NamedTuple

from cluster.interfaces import Engine, WriteBatch

_PREFIX = b"\xff" * 8 + b"v"  # outside every group's key range; see node/store/storage/keys.py
_PREFIX_END = b"\xff" * 8 + b"w"
_RESTORED = _PREFIX + b"r"
_EVERY_ID = 2**64 - 1
_NEVER = 2**64 - 1
_ROW = struct.Struct("<Q?Q")


class SalvagedRow(NamedTuple):
    """Describes one replica. It is trusted again once its log has reached `trusted_from_term`.

    The state of a replica that `is_rebuilt` is not the result of any log that its group has had.
    """

    trusted_from_term: int = _NEVER
    is_rebuilt: bool = False
    lost_entries: int = 0


def mark_salvaged(batch: WriteBatch, rebuilt: Mapping[int, int]) -> None:
    """Marks all replicas. `rebuilt` has the lost entries of the rebuilt ones by replica id."""
    batch.delete_range(_PREFIX, _PREFIX_END)
    batch.put(_PREFIX, _EVERY_ID.to_bytes(8))
    for replica_id, lost_entries in rebuilt.items():
        batch.put(_PREFIX + replica_id.to_bytes(8), _ROW.pack(_NEVER, True, lost_entries))


class SalvageMarks:
    """Reads and changes the marks of a node. `below` is 0 if its data was never salvaged."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.below = int.from_bytes(engine.get(_PREFIX) or b"")
        self.is_restored = engine.get(_RESTORED) is not None  # The replicas are old, but undamaged.

    def mark_restored(self, batch: WriteBatch) -> None:
        """Marks all replicas from the next start on, unless a salvage has just done that."""
        if not self.covers_every_id:
            mark_salvaged(batch, {})
            batch.put(_RESTORED, b"\1")

    @property
    def covers_every_id(self) -> bool:
        return self.below == _EVERY_ID

    def row(self, replica_id: int) -> SalvagedRow:
        stored = self._engine.get(_PREFIX + replica_id.to_bytes(8))
        return SalvagedRow(*_ROW.unpack(stored)) if stored else SalvagedRow()

    def covers(self, replica_id: int, last_term: int) -> bool:
        """Returns whether a replica whose log ends in this term counts as salvaged."""
        return replica_id < self.below and last_term < self.row(replica_id).trusted_from_term

    def limit(self, next_replica_id: int) -> None:
        self.below, batch = next_replica_id, self._engine.new_batch()
        batch.put(_PREFIX, next_replica_id.to_bytes(8))
        self._engine.write(batch)

    def trust(self, batch: WriteBatch, replica_id: int, *, from_term: int) -> None:
        """Ends a replica's mark. Naming a term makes this atomic with an entry of that term."""
        row = self.row(replica_id)._replace(trusted_from_term=from_term)
        batch.put(_PREFIX + replica_id.to_bytes(8), _ROW.pack(*row))
