"""Records on disk which replica of each Raft group this node has held last.

After a restart, the catalog replays its history and names replicas that this node has since deleted
or replaced. Replica ids only increase, so the recorded id exposes such an outdated assignment.
Otherwise a deleted founding replica would come back empty and vote again.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from cluster.interfaces import CorruptEntry, CorruptRow, Engine, WriteBatch
from node.store.storage import keys

_ROW = struct.Struct("<Q?")


class ReplicaIdentity(NamedTuple):
    """The last replica of a group on this node. The id is 0 if there has been none."""

    replica_id: int = 0
    is_deleted: bool = False

    @property
    def has_data(self) -> bool:
        return self.replica_id > 0 and not self.is_deleted

    def encode(self) -> bytes:
        return _ROW.pack(self.replica_id, self.is_deleted)

    def supersedes(self, replica_id: int) -> bool:
        """Returns whether this node has already deleted or replaced the given replica."""
        if replica_id == self.replica_id:
            return self.is_deleted
        return replica_id < self.replica_id


def read_identity(engine: Engine, group_id: int) -> ReplicaIdentity:
    """Raises CorruptEntry if the row is unreadable, since a deleted replica could vote again."""
    try:
        row = engine.get(keys.group_key(group_id, keys.IDENTITY))
        return ReplicaIdentity() if row is None else ReplicaIdentity(*_ROW.unpack(row))
    except (CorruptRow, struct.error) as error:
        raise CorruptEntry(f"the last replica of group {group_id} is not known: {error}") from error


def put_identity(batch: WriteBatch, group_id: int, identity: ReplicaIdentity) -> None:
    batch.put(keys.group_key(group_id, keys.IDENTITY), identity.encode())
