"""Writes the captured records and state of a partition into another one, on its leader.

The records are appended at their original offsets. The state, such as that of the queues, is then
*staged*: sent in parts, which take effect only when the caller's last command installs them.

Restores and mirrors both use this, for dedicated partitions and for instances. `stamp_type` is the
class of their commands' time stamps, which tells a mirror's commands from others. Only appends
carry a time.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from functools import partial

from cluster.api import Cluster, Throttled
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.errors import of_reply
from node.base.work.steps import slices
from node.partition import commands as c
from node.store.metadata.settlement_holds import SettlementsHeld
from node.store.replica import codec
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.local import LocalReplica
from node.v1.backup_pb2 import BackupBatches, BackupInstance

_STATE_PART_BYTES = 1 << 20
_PENDING_BYTES_MAX = 8 << 20
_COMMANDS_PER_STEP = 100

Proposer = Callable[..., asyncio.Future[object]]  # It takes `expected_term`.


class CommandWriter:
    """Proposes commands in order, without waiting until each is applied.

    It serves the partitions of the Raft group `host` for the present term, and waits while the
    disk or the followers are behind. Its methods raise the errors of `Group.propose`, and
    RequestRefused if the state machine refuses a command. These may concern an earlier command.
    """

    def __init__(self, cluster: Cluster, host: LocalReplica) -> None:
        self._engine = cluster.platform.engine
        self._term = host.group.term
        self._pending: deque[tuple[asyncio.Future[object], int]] = deque()  # replies and sizes
        self._pending_bytes = 0
        self._sent = 0

    async def command(self, local: LocalReplica, command: c.Command) -> None:
        await self.send(local, codec.encode(command))

    async def send(self, local: LocalReplica, data: bytes) -> None:
        """Proposes an encoded command."""
        await self.submit(local, partial(local.group.propose, data), len(data))

    async def submit(self, local: LocalReplica, propose: Proposer, size: int) -> None:
        """Calls `propose` once there is room for another entry, which has `size` bytes."""
        self._sent += 1
        if self._sent % _COMMANDS_PER_STEP == 0:
            await asyncio.sleep(0)
        while self._pending:
            oldest_reply, _ = self._pending[0]
            if self._pending_bytes <= _PENDING_BYTES_MAX and not oldest_reply.done():
                break
            await self._finish_first()
        while (future := self._propose(local, propose)) is None:
            if self._pending:
                await self._finish_first()
            else:
                await asyncio.sleep(QUICK_RETRY_S)
        # After an earlier error nobody awaits it, and asyncio would log its exception.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._pending.append((future, size))
        self._pending_bytes += size

    async def flush(self) -> None:
        """Returns when all commands are applied."""
        while self._pending:
            await self._finish_first()

    async def _finish_first(self) -> None:
        future, size = self._pending.popleft()
        self._pending_bytes -= size
        result = await future
        replies = result if isinstance(result, list) else [result]  # See `propose_commands`.
        for reply in replies:
            if isinstance(reply, c.CommandRefused):
                raise of_reply(reply)

    def _propose(self, local: LocalReplica, propose: Proposer) -> asyncio.Future[object] | None:
        """Returns the future reply, or None if the command has to wait."""
        if self._engine.pressure >= 1.0:
            return None
        try:
            return propose(expected_term=self._term)
        except Throttled, SettlementsHeld:
            return None


class PartitionImporter:
    """Appends captured data to a partition. Its methods raise the errors of the writer.

    Each command names the offset or the part at which it applies, so a repeat stores nothing.
    `before_skip` is awaited with the number of offsets that are about to be skipped.
    """

    def __init__(
        self,
        writer: CommandWriter,
        local: LocalReplica,
        stamp_type: type[c.Stamp] = c.Stamp,
        before_skip: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        self.next_offset = local.store.machine.next_offset  # after the proposed commands
        self.append_time_ms = 0  # of the last batch
        self._writer = writer
        self._local = local
        self._stamp_type = stamp_type
        self._before_skip = before_skip

    async def append(self, page: BackupBatches) -> None:
        """Adds the batches that the partition lacks."""
        for append in _appends(page, self._stamp_type, self.next_offset, self.append_time_ms):
            await self.skip_to(append.expected_next_offset or 0)
            await self._writer.command(self._local, append)
            self.next_offset += append.record_count
            self.append_time_ms = append.stamp.wall_time_ms

    async def skip_to(self, offset: int) -> None:
        """Passes over offsets whose records the original partition had deleted."""
        if offset > self.next_offset:
            if self._before_skip is not None:
                await self._before_skip(offset - self.next_offset)
            skip = c.SkipOffsets(self._stamp_type(0, 0), self.next_offset, offset)
            await self._writer.command(self._local, skip)
            self.next_offset = offset

    async def stage_part(self, number: int, part: bytes) -> None:
        await self._writer.command(self._local, c.StageState(self._stamp_type(0, 0), number, part))

    async def stage(self, state: bytes) -> str:
        """Stages a whole state, and returns the checksum for the command that installs it."""
        for number, part in enumerate(slices(state, _STATE_PART_BYTES)):
            await self.stage_part(number, part)
        return hashlib.sha256(state).hexdigest()


def filling_commands(
    content: BackupInstance, stamp_type: type[c.Stamp] = c.Stamp, end: int = 0
) -> tuple[list[c.Command], str]:
    """Returns what an importer would propose to an empty instance, if it appended the records,
    skipped to `end` and staged the state. The second result is the state's checksum."""
    commands: list[c.Command] = []
    next_offset = 0
    for append in _appends(content.batches, stamp_type, 0, 0):
        first = append.expected_next_offset or 0
        if first > next_offset:
            commands.append(c.SkipOffsets(stamp_type(0, 0), next_offset, first))
        commands.append(append)
        next_offset = first + append.record_count
    if end > next_offset:
        commands.append(c.SkipOffsets(stamp_type(0, 0), next_offset, end))
    commands.append(c.StageState(stamp_type(0, 0), 0, content.state))
    return commands, hashlib.sha256(content.state).hexdigest()


def _appends(
    page: BackupBatches, stamp_type: type[c.Stamp], next_offset: int, time_ms: int
) -> Iterator[c.Append]:
    """Yields the batches from an offset on, with their original offsets and times. An empty batch
    stands for compacted or aborted records."""
    for batch in page.batches:
        first = max(batch.base_offset, next_offset)
        end = batch.base_offset + batch.record_count
        # Only an empty batch can be cut to the part that is not stored yet.
        if end <= first or (batch.base_offset < first and batch.batch):
            continue
        # An empty batch may be undated, but a search needs the times to rise with the offsets.
        time_ms = batch.append_time_ms or time_ms
        next_offset = end
        yield c.Append(
            stamp_type(0, time_ms),
            batch.batch,
            end - first,
            expected_next_offset=first,
            created_count=end - first,
            created_min_ms=batch.created_min_ms,
            created_max_ms=batch.created_max_ms,
            features=batch.features,
            columns=batch.columns,
        )


def kept_loaded(local: LocalReplica) -> InstanceGroup | nullcontext[None]:
    """Returns a context in which an instance of a shared group is not unloaded."""
    return local.group if isinstance(local.group, InstanceGroup) else nullcontext()
