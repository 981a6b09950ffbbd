"""Reads a partition of a cluster through its BackupService, for a backup or a mirror.

A capture is a snapshot of the partition that its leader keeps for the reader. It consists of the
records, and of the state, which is divided into pieces with checksums.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from node.base.rpc import backup_methods as methods
from node.v1 import backup_pb2 as pb
from quorumq.channel import Method


class Caller(Protocol):
    """Sends requests to the cluster that is read."""

    async def call[Q, R](self, method: Method[Q, R], request: Q) -> R: ...


class CaptureOutdated(Exception):
    """The cluster no longer returns the data that the capture's summary describes."""


class CaptureReader:
    """Holds at most one capture at a time. Its methods raise the errors of `source`.

    `spend` applies a rate limit to the state; the caller paces the records.
    """

    def __init__(
        self, source: Caller, place: pb.BackupPlace, spend: Callable[[int], Awaitable[None]]
    ) -> None:
        self._place = place
        self.capture_id = ""  # It is empty while no capture is held.
        self.summary = pb.CapturePartitionResponse()
        self._call = source.call
        self._spend = spend

    async def open(self, capture_id: str, *, holds_letters: bool = False) -> None:
        """Takes a capture. With `holds_letters`, the partition then delays dead letters."""
        self.capture_id = capture_id
        request = pb.CapturePartitionRequest(
            place=self._place, capture_id=capture_id, holds_letters=holds_letters
        )
        self.summary = await self._call(methods.CAPTURE_PARTITION, request)

    @property
    def ranges(self) -> list[tuple[int, int]]:
        """The first offset and the end of each range of captured records."""
        return list(zip(self.summary.ranges[::2], self.summary.ranges[1::2], strict=True))

    async def state(self) -> bytes:
        """Returns the whole state. Raises CaptureOutdated."""
        return b"".join([await self.piece(number) for number in range(len(self.summary.pieces))])

    async def piece(self, number: int) -> bytes:
        """Returns one piece of the state. Raises CaptureOutdated."""
        piece = self.summary.pieces[number]
        request = pb.ExportStateRequest(place=self._place, capture_id=self.capture_id, piece=number)
        data = b""
        while len(data) < piece.size:
            request.position = len(data)
            part = (await self._call(methods.EXPORT_STATE, request)).data
            if not part:
                break
            data += part
            await self._spend(len(part))
        if hashlib.sha256(data).hexdigest() != piece.sha256:
            # Two leaders have each taken a capture with this id.
            raise CaptureOutdated("the source's state has changed in transit")
        return data

    async def records(self, first: int, end: int) -> bytes:
        """Returns the first batches of a range as a serialized BackupBatches. After `release`,
        they come from the live partition, which may have removed some."""
        request = pb.ExportRecordsRequest(
            place=self._place,
            capture_id=self.capture_id,
            first_offset=first,
            end_offset=end,
            compaction_serial=self.summary.compaction_serial,
        )
        return (await self._call(methods.EXPORT_RECORDS, request)).batches

    async def append_times_ms(self, offsets: Iterable[int]) -> Iterable[int]:
        """Returns the append time of the last record up to each offset, or 0 where the leader
        cannot tell it."""
        request = pb.InspectPartitionRequest(
            place=self._place, capture_id=self.capture_id, offsets=offsets, ignores_compaction=True
        )
        return (await self._call(methods.INSPECT_PARTITION, request)).append_times_ms

    async def release(self) -> None:
        """Frees the capture, if there is one. A failure is harmless, because captures expire."""
        if self.capture_id:
            request = pb.InspectPartitionRequest(place=self._place, capture_id=self.capture_id)
            request.releases_capture = True
            self.capture_id = ""
            await self._call(methods.INSPECT_PARTITION, request)
