"""Decides whether this node accepts entries from leaders, given the state of its disk.

A node whose disk is overloaded or nearly full drops appends, which the leader treats as lost and
resends. The node thus keeps voting and sending heartbeats, whereas a failed write would stop it.

Some entries must pass, or a full disk could never be freed. The controller's always do, because
they order deletions. While half of `room_bytes_min` remains, so do small appends, such as a shorter
retention, and those of a group that has no quorum without this disk. The leader of such a group
rejects records, so its settlements and trims pass until the disk is almost exhausted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.interfaces import Engine
from cluster.peers import Peers
from cluster.raft.messages import AppendEntries
from cluster.space import SMALL_APPEND_BYTES, Claim, NotEnoughSpace, Purpose, SpaceAccount

logger = logging.getLogger(__name__)


class Intake:
    """Admission control for appends and catch-ups."""

    def __init__(self, engine: Engine, peers: Peers, space: SpaceAccount) -> None:
        self._engine = engine
        self._peers = peers
        self._space = space
        self._is_full = False
        self._unchecked_bytes = 0  # what may still pass in this tick without a check of the disk
        self._refused_groups: dict[int, None] = {}
        self._has_refused = asyncio.Event()

    async def groups_without_room(self) -> list[int]:
        """Waits for groups that have been denied space since the last call, and returns them."""
        await self._has_refused.wait()
        self._has_refused.clear()
        group_ids, self._refused_groups = self._refused_groups, {}
        return list(group_ids)

    def _note_refusal(self, group_id: int) -> None:
        self._refused_groups[group_id] = None
        self._has_refused.set()

    def tick(self) -> None:
        self._unchecked_bytes = 0

    def takes(self, group: Group, message: AppendEntries) -> bool:
        """Returns whether to accept an append from a leader. Raises StorageError."""
        if not message.entries:
            return True
        if self._engine.pressure >= 1.0:
            return False
        for entry in message.entries:
            self._unchecked_bytes -= entry.size
        if self._unchecked_bytes > 0:
            return True
        if self._has_room(group.group_id):
            self._unchecked_bytes = 0 if self._is_full else SMALL_APPEND_BYTES
            return True
        size = sum(entry.size for entry in message.entries)
        is_needed = self._peers.need_full_disk(group.configuration.voters)
        if self._space.admits_urgent_append(size, is_needed=is_needed):
            return True
        self._note_refusal(group.group_id)
        return False

    def has_room(self, group_id: int) -> bool:
        """Returns whether the group may write bulk data, such as a checkpoint. Raises
        StorageError."""
        if not (has_room := self._has_room(group_id)):
            self._note_refusal(group_id)
        return has_room

    @contextmanager
    def claim(self, group_id: int, size_bytes: int) -> Iterator[Claim]:
        """Holds the space of a catch-up. Raises NotEnoughSpace or StorageError."""
        if group_id == CONTROLLER_GROUP_ID:
            yield Claim(Purpose.CATCH_UP, 0)
            return
        try:
            with self._space.claim(size_bytes, Purpose.CATCH_UP) as claim:
                yield claim
        except NotEnoughSpace:
            self._note_refusal(group_id)
            raise

    def _has_room(self, group_id: int) -> bool:
        was_full = self._is_full
        self._is_full = not self._space.admits_replication(has_stopped=was_full)
        if self._is_full and not was_full:
            logger.error(
                "the disk has room for only %d bytes more: this node follows its groups no further,"
                " and they have a replica less. Free some room, or move replicas away",
                self._engine.room_bytes,
            )
        elif was_full and not self._is_full:
            room = self._engine.room_bytes
            logger.warning("the disk has room for %d bytes: this node follows its groups on", room)
        return not self._is_full or group_id == CONTROLLER_GROUP_ID
