"""Splits the received bytes into frames: a four-byte size, a type byte, and the fields."""

from __future__ import annotations

from collections.abc import Callable

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.encoding import INT
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.negotiation import ANNOUNCED_FRAME_BYTES_MAX
from node.protocols.connection.intake import FrameBuffer, Intake
from node.protocols.connection.reservations import LARGE_BODY_BYTES

LOGIN_FRAME_BYTES_MAX = 32 << 10
COMMAND_FRAME_BYTES_MAX = 128 << 10
MESSAGE_FRAME_BYTES_MAX = 17 << 20  # The largest record has 16 MiB.
MESSAGE_TYPES = range(c.WireMessage.TYPE, c.BlobMessage.TYPE + 1)
# This much of a skipped message is read, to learn its producer and its transaction.
_SKIPPED_HEAD_BYTES = 64 << 10
# After this much work, a connection lets others have a turn. A small frame counts 1.
_WORK_PER_TURN = 1_024
BYTES_PER_WORK = 1_024


class FrameInput(FrameBuffer):
    """Passes each frame, without its size, to `take`.

    A message that is too large to keep is skipped, and its beginning and size go to `refuse`.
    """

    def __init__(self, take: Callable[[bytes], None], refuse: Callable[[bytes, int], None]) -> None:
        super().__init__()
        self.is_trusted = False  # Larger frames are allowed after the login.
        self.work_left = _WORK_PER_TURN  # A handler subtracts from this after costly work.
        self._take = take
        self._refuse = refuse

    def _take_frames(self, data: bytes, at: int, intake: Intake) -> tuple[int, bool]:
        if intake.expected_bytes:
            intake.expect(0)
        unpack = INT.unpack_from
        take = self._take
        end = len(data)
        while at < end and self.work_left > 0 and not intake.is_stopped:
            start = at + 4
            if start >= end:
                self._needed = 5  # the size and the type
                break
            (size,) = unpack(data, at)
            stop = start + size
            if not 0 < size <= LOGIN_FRAME_BYTES_MAX and self._is_skipped(size, data[start]):
                if end - start < _SKIPPED_HEAD_BYTES:
                    self._needed = 4 + _SKIPPED_HEAD_BYTES
                    break
                at = min(stop, end)
                self._skipping = max(stop - end, 0)
                self._refuse(data[start : start + _SKIPPED_HEAD_BYTES], size)
                continue
            if stop > end:
                self._needed = 4 + size
                if size > LARGE_BODY_BYTES:
                    intake.expect(size)
                break
            at = stop
            self.work_left -= 1 + size // BYTES_PER_WORK
            take(data[start:stop])
        if self.work_left > 0:
            return at, False
        self.work_left = _WORK_PER_TURN
        return at, True

    def _is_skipped(self, size: int, kind: int) -> bool:
        """Returns whether a message is too large to store. Raises MalformedFrame for a bad size."""
        size_max = COMMAND_FRAME_BYTES_MAX if self.is_trusted else LOGIN_FRAME_BYTES_MAX
        if self.is_trusted and kind in MESSAGE_TYPES:
            size_max = ANNOUNCED_FRAME_BYTES_MAX
        if not 0 < size <= size_max:
            raise MalformedFrame(f"a frame has {size} bytes, and the limit is {size_max}")
        return size > MESSAGE_FRAME_BYTES_MAX
