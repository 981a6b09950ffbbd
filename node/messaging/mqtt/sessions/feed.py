"""Buffers the next records of a connected session, which its leader pushes or this node fetches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from cluster.tasks import TaskGroupClosing
from node.base.background.timing import RETRY_S, SLOW_RETRY_S
from node.base.background.weak import ignore
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.sessions.calls import SessionContext
from node.messaging.mqtt.sessions.leader import RECORDS_MAX
from node.v1 import mqtt_sessions_pb2 as pb

BUFFER_BYTES_MAX = 256 << 10  # One read may exceed it.
_RECORD_BYTES = 128  # for the objects of a buffered record


def buffered_size(record: bytes) -> int:
    return len(record) + _RECORD_BYTES


@dataclass(slots=True, eq=False, repr=False)
class RecordFeed:
    """The unsettled records below `_next_offset` that the connection has yet to take, in order.

    The leader normally pushes new records. After a gap or a full buffer the feed is *behind*: the
    leader may have stopped pushing, and resumes only after a fetch. `arrived` is called when there
    may be more records, and `failed` after a permanent error.
    """

    context: SessionContext
    group_id: int
    epoch: int
    arrived: Callable[[], None]
    failed: Callable[[RequestRefused], None]
    records: list[tuple[int, bytes]] = field(default_factory=list)  # (offset, serialized record)
    problem: str = ""  # why the latest fetch has failed
    _next_offset: int = 0
    _buffered_bytes: int = 0
    _is_open: bool = False
    _is_behind: bool = False
    _is_fetching: bool = False

    def open(self) -> None:
        self._is_open = True

    @property
    def position(self) -> int:
        """Returns an offset below which the connection has taken all records."""
        return self.records[0][0] if self.records else self._next_offset

    @property
    def is_drained(self) -> bool:
        return not (self.records or self._is_behind or self._is_fetching)

    def expect_records(self) -> None:
        """Forces a fetch, so that `is_drained` is false until the stored records have been read."""
        self._is_behind = True

    def close(self) -> None:
        self._is_open = False
        self.arrived = ignore
        self.records.clear()
        self.free(self._buffered_bytes)

    def free(self, size: int) -> None:
        """Stops counting records that were taken from `records`."""
        size = min(size, self._buffered_bytes)
        self._buffered_bytes -= size
        self.context.read_ahead.counters.read_ahead_bytes_now -= size

    def push(self, pushed: pb.MqttRecords) -> bool:
        """Takes a push. Returns False if the leader must stop pushing until the next fetch."""
        if self._is_open and self._buffered_bytes < BUFFER_BYTES_MAX:
            self._accept(pushed)
        else:
            self._is_behind = True
        is_behind = self._is_behind  # A fetch that begins now resets it.
        self.arrived()
        return not is_behind

    def refill(self, room: int) -> None:
        """Fetches if necessary, after a round of deliveries. The client accepts `room` more."""
        if not self._is_open:
            return
        needs_memory = bool(self.records or self._is_behind)
        is_node_full = needs_memory and self.context.read_ahead.is_scarce
        if is_node_full and self.records and not room:
            # Give the memory back. The records are fetched again when the client has room.
            self._next_offset = self.records[0][0]
            self._is_behind = True
            self.free(sum(buffered_size(record) for _, record in self.records))
            self.records.clear()
        is_buffer_low = self._buffered_bytes < BUFFER_BYTES_MAX // 2
        may_buffer = room or not is_node_full  # A full node fetches only what it can deliver.
        if self._is_behind and is_buffer_low and may_buffer and not self._is_fetching:
            fetching = self._fetch(room if is_node_full else RECORDS_MAX)
            with suppress(TaskGroupClosing):
                self.context.tasks.start(fetching, name="session fetch")
                self._is_fetching = True

    def _accept(self, read: pb.MqttRecords) -> None:
        """Buffers the records that continue the feed, and ignores duplicates."""
        leaves_gap = read.first > self._next_offset
        if read.has_more or leaves_gap:
            self._is_behind = True
        if read.first <= self._next_offset < read.end:
            first = self._next_offset
            self._next_offset = read.end
            pairs = zip(read.offsets, read.records, strict=True)
            new = [(offset, record) for offset, record in pairs if offset >= first]
            self.records += new
            size = sum(len(record) for _, record in new) + _RECORD_BYTES * len(new)
            self._buffered_bytes += size
            self.context.read_ahead.counters.read_ahead_bytes_now += size

    async def _fetch(self, records_max: int) -> None:
        router = self.context.router
        operation = self.context.calls.fetch
        try:
            async with self.context.call_slots(self.group_id):
                if not self._is_open:
                    return
                self._is_behind = False
                request = pb.MqttFetch(
                    epoch=self.epoch, first=self._next_offset, records_max=records_max
                )
                read = await router.ask(self.group_id, operation, request, Deadline(HOLD_S))
            self.problem = ""
            if self._is_open:
                self._accept(read)
        except RequestRefused as refused:
            if not refused.is_temporary:
                self.failed(refused)
                return
            self._is_behind = True
            self.problem = refused.error.message
            await asyncio.sleep(RETRY_S if refused.error.retriable else SLOW_RETRY_S)
        finally:
            self._is_fetching = False
        self.arrived()
