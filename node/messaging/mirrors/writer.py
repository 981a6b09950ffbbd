"""Proposes a mirror's commands in order, without waiting for each."""

from __future__ import annotations

import asyncio
from collections import deque

from cluster.api import RaftRefused, Throttled
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.errors import of_reply
from node.messaging.mirrors.context import MirrorContext
from node.partition.commands import Command, CommandRefused, MirroredStamp
from node.store.metadata.mirrors.model import COPYING_PHASES, StoredMirror
from node.store.replica import codec
from node.store.replica.local import LocalReplica

OWN_STAMP = MirroredStamp(0, 0)  # for a command that does not come from the source's log
_PENDING_BYTES_MAX = 8 << 20
_COMMANDS_PER_STEP = 100


class MirrorWriter:
    """Serves the partitions of one Raft group for one term, and for one revision of a mirror.

    Its methods raise the errors of `propose`, also those of earlier commands.
    """

    def __init__(self, context: MirrorContext, row: StoredMirror, host: LocalReplica) -> None:
        self._context = context
        self._row = row
        self._host = host
        self._term = host.group.term
        self._pending: deque[tuple[asyncio.Future[object], int]] = deque()
        self._pending_bytes = self._sent = 0

    def check_room(self, local: LocalReplica) -> None:
        """Raises RequestRefused if the disks cannot take records."""
        self._context.router.refuse_if_full(local, disk_full=self._context.disk.full)

    async def command(self, local: LocalReplica, command: Command) -> None:
        await self.send(local, codec.encode(command))

    async def send(self, local: LocalReplica, data: bytes) -> None:
        """Takes an encoded command."""
        self._sent += 1
        if self._sent % _COMMANDS_PER_STEP == 0:
            await asyncio.sleep(0)
        while self._pending and (self._pending_bytes > _PENDING_BYTES_MAX or self._is_first_done):
            await self._finish_first()
        while (future := self._propose(local, data)) is None:
            await (self._finish_first() if self._pending else asyncio.sleep(QUICK_RETRY_S))
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._pending.append((future, len(data)))
        self._pending_bytes += len(data)

    async def flush(self) -> None:
        """Returns when all commands are applied."""
        while self._pending:
            await self._finish_first()

    @property
    def _is_first_done(self) -> bool:
        return self._pending[0][0].done()

    def _propose(self, local: LocalReplica, data: bytes) -> asyncio.Future[object] | None:
        known = self._context.catalog.mirrors.get(self._row.number)
        if known is None or known.revision != self._row.revision:
            raise RaftRefused("the mirror has changed")
        if self._context.cluster.platform.engine.pressure >= 1.0:
            return None
        held_until = max(local.letters_held_until, self._host.letters_held_until)
        if known.phase in COPYING_PHASES and asyncio.get_running_loop().time() < held_until:
            return None  # A backup needs a moment in which no dead letter or commit arrives.
        try:
            return local.group.propose(data, expected_term=self._term)
        except Throttled:
            return None

    async def _finish_first(self) -> None:
        future, size = self._pending.popleft()
        self._pending_bytes -= size
        if isinstance(reply := await future, CommandRefused):
            raise of_reply(reply)
