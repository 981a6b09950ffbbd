"""Records how far one replica has freed the space of compacted records. It is not replicated.

Key compaction numbers its removals with a *serial*. replica/sweeper.py later deletes or rewrites
the affected batches, and stores this mark so that a restart does not repeat its work.
"""

from __future__ import annotations

import struct
from contextlib import suppress

from cluster.interfaces import CorruptRow, EngineReader, WriteBatch
from node.store.storage import keys
from node.store.storage.record_index import OFFSET_MAX

_LAYOUT = struct.Struct("<QQ")


class ReclaimMark:
    """States that all removals up to `serial` are reclaimed below `offset`.

    `blocked_index` is the entry at `offset` if the last sweep found it in the Raft tail, else 0.
    """

    def __init__(self, reader: EngineReader, group_id: int) -> None:
        self.serial = 0
        self.offset = OFFSET_MAX
        self.blocked_index = 0
        self._reader = reader
        self._key = keys.group_key(group_id, keys.RECLAIMED)
        self._is_loaded = False

    def load(self) -> None:
        """Reads the stored mark once. Without a readable one, everything is swept again."""
        if not self._is_loaded:
            self._is_loaded = True
            with suppress(CorruptRow, struct.error):
                self.serial, self.offset = _LAYOUT.unpack(self._reader.get(self._key) or b"")

    def put(self, batch: WriteBatch, serial: int, offset: int, blocked_index: int) -> None:
        self.serial = serial
        self.offset = offset
        self.blocked_index = blocked_index
        batch.put(self._key, _LAYOUT.pack(serial, offset))
