"""Loads and encodes the entries of a read while its command is being replicated.

The leader's node would otherwise be idle during the Raft round, and do this work afterwards.
Nothing is sent early: the result is used only if the command has delivered exactly these entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from cluster.interfaces import CorruptEntry, CorruptRow
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.redis_groups.window import entry_bytes
from node.log.redis_streams.pages import UNRESERVED_BYTES_MAX, fill_at
from node.v1 import pending_pb2 as pb
from node.v1.entries_pb2 import EntryPage

PageEncoder = Callable[[EntryPage], Awaitable[list[bytes]]]

_ENTRIES_MIN = 16  # Fewer take less time than it costs to overlap them.
# The event loop gets this many iterations first: to propose the command, to send and write it, and
# to let the flush thread take the GIL.
_SENDING_ITERATIONS = 3


class EarlyRead:
    """The guessed reply of one XREADGROUP. It is prepared only if the client's node leads the
    partition."""

    def __init__(self, encode: PageEncoder) -> None:
        self.encoded: list[bytes] | None = None
        self._encode = encode
        self._prepared: tuple[list[int], pb.EntryBodies, list[bytes]] | None = None

    async def prepare(self, leader: QueueLeader, count: int) -> None:
        """Guesses that a read which has just been submitted gets the entries at the cursor."""
        store = leader.reader.store
        first = leader.queue.cursor
        offsets = list(range(first, min(first + count, store.machine.stable_offset)))
        if len(offsets) < _ENTRIES_MIN or leader.queue.waiting or store.machine.compacted:
            return
        for _ in range(_SENDING_ITERATIONS):
            await asyncio.sleep(0)
        with suppress(CorruptEntry, CorruptRow):  # The read itself then has them repaired.
            row = leader.reader.lookup(first)
            bodies = pb.EntryBodies()
            if row is None or len(offsets) * entry_bytes(row) > UNRESERVED_BYTES_MAX:
                return
            bodies.done = await fill_at(bodies.page, store, offsets)
            is_whole = len(bodies.page.records) == len(offsets)
            if is_whole and bodies.ByteSize() <= UNRESERVED_BYTES_MAX:
                self._prepared = offsets, bodies, await self._encode(bodies.page)

    def take(self, offsets: list[int], bodies: pb.EntryBodies) -> bool:
        """Fills in the bodies and sets `encoded`, if the guess was right."""
        prepared = self._prepared
        self._prepared = None
        self.encoded = None
        if prepared is None:
            return False
        guessed_offsets, guessed_bodies, encoded = prepared
        if guessed_offsets != offsets:
            return False
        bodies.CopyFrom(guessed_bodies)
        self.encoded = encoded
        return True
