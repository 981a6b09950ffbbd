"""Writes the output of a connection, and reports the unsent bytes to the budget.

Replies are always accepted. Deliveries, which the node sends unasked, must stop while `has_room` is
false.

Deliveries stop for one of these reasons, and the connection's `resume_output` restarts them:
- This turn of the event loop has produced TURN_BYTES_HIGH. The next `flush` ends that.
- A costly frame is being encoded in steps.
- The client does not read, so the transport has called `pause`.
- The node's `SendingBudget` is *tight*, that is, short of memory. This shows in `must_wait` instead
  of `has_room`, and `retry` ends it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from enum import IntEnum, auto

from cluster.loop_pass import Stage, running_pass
from node.base.background.timing import backoff_s
from node.base.system_calls import unsent_bytes
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.protocols.connection.budget import (
    RELEASED,
    BudgetedConnection,
)
from node.protocols.connection.sending import LARGE_OUTPUT_BYTES, STALLED_S, Risk, SendingBudget

# Deliveries stop when a turn has produced this much, or when the socket takes no more.
TURN_BYTES_HIGH = 128 << 10
# While the node is short of memory, a socket with this much unsent gets no more. The kernel has no
# event for that, so the connection checks again at growing intervals.
_UNSENT_BYTES_HIGH = 32 << 10
_RETRY_S = 0.005
_RETRY_S_MAX = 1.0
_VECTORED_BYTES_MIN = 16 << 10  # Frames of this average size are not joined for a write.

Buffer = bytes | bytearray | memoryview


class _OutputPhase(IntEnum):
    """Output only moves down this list, and may skip phases."""

    DELIVERING = auto()
    REPLYING = auto()  # Frames are still sent, but `has_room` stays false.
    CLOSING = auto()  # The socket closes after the last frame has been encoded.
    ENDED = auto()  # All output is discarded.


_DELIVERING, _REPLYING, _CLOSING, _ENDED = _OutputPhase


class Output:
    """The output buffer of one connection. It sends the frames of an event loop turn in one write.

    Frames gather in `_frames` until `flush` passes them to the transport. A costly frame is encoded
    over several turns, during which it and all later frames wait in `_postponed`.
    """

    def __init__(
        self, transport: asyncio.Transport, connection: BudgetedConnection, budget: SendingBudget
    ) -> None:
        self.has_room = True
        self.sent_bytes = 0
        self.close_socket: Callable[[], None] = transport.close  # `close` ends with this.
        self._transport = transport
        self._pass = running_pass()
        self._connection = connection
        self._budget = budget
        self._frames: list[bytes] = []  # for the next `flush`
        self._frames_bytes = 0  # of `_frames`
        self._reported_bytes = 0  # the unsent total that was last reported to the budget
        self._charged_bytes = 0  # added by `charge` since the last `flush`
        # The frame that is being encoded in steps, then the frames behind it, with their sizes.
        self._postponed: deque[tuple[Steps[bytes] | bytes, int]] = deque()
        self._postponed_bytes = 0
        self._kept_bytes = 0  # added by `keep`
        self.is_paused = False  # The socket takes no more, because the client does not read.
        self._phase = _DELIVERING
        # After a large message, the client counts as busy until this loop time or its next input.
        self.busy_until = 0.0
        self._has_sent_large = False
        self._retry_timer: asyncio.TimerHandle | None = None  # Set while deliveries are held back.
        self._retries = 0

    def send(self, frames: bytes) -> None:
        """Collects frames. All those of one turn of the event loop leave in one write."""
        if self._postponed:
            self._postpone(frames, len(frames))
        elif self._phase is not _ENDED:
            self._collect(frames)

    def _collect(self, frames: bytes) -> None:
        if not self._frames:
            self._pass.add(Stage.WRITE, self.flush)
        self._frames.append(frames)
        self._frames_bytes += len(frames)
        if self._frames_bytes >= TURN_BYTES_HIGH:
            self.has_room = False
            self._report_unsent()

    def send_steps(self, steps: Steps[bytes], size: int, work: WorkBudget) -> None:
        """Sends the frame, of about `size` bytes, that the generator `steps` returns.

        A cheap encoding returns without yielding, and is sent at once. Otherwise `work` runs the
        remaining steps, while deliveries and later frames wait.
        """
        if self._phase is _ENDED:
            return
        if self._postponed:
            self._postpone(steps, size)
            return
        try:
            next(steps)
        except StopIteration as end:
            self.send(end.value)
            return
        self._postponed.append((steps, size))
        self._postponed_bytes = size
        work.start(self._encode_postponed())
        if self._postponed:
            self.has_room = False
            self._report_unsent()

    def _postpone(self, frames: Steps[bytes] | bytes, size: int) -> None:
        self._postponed.append((frames, size))
        self._postponed_bytes += size
        self._report_unsent()

    def _encode_postponed(self) -> Steps[None]:
        """Encodes and sends the frames of `_postponed`."""
        yield  # The first step has run already.
        while self._postponed:
            frames, size = self._postponed[0]
            if not isinstance(frames, bytes):
                try:
                    next(frames)
                    yield
                    continue
                except StopIteration as end:
                    frames = end.value
            self._postponed.popleft()
            self._postponed_bytes -= size
            self._collect(frames)
        if self._phase is _CLOSING:
            self.close()

    def keep(self, size: int) -> None:
        """Counts output that the protocol's flow control holds back, or releases it."""
        self._kept_bytes += size
        if self._phase is not _ENDED:
            self._report_unsent()

    def charge(self, size: int) -> None:
        """Ends the turn as early as `size` more bytes would, because a delivery was costly."""
        if self._frames:
            self._charged_bytes += size
            if self._frames_bytes + self._charged_bytes >= TURN_BYTES_HIGH:
                self.has_room = False

    def write(self, parts: list[Buffer]) -> None:
        """Writes at once, after the collected frames, and without copying the parts."""
        if self._frames:
            parts = [*self._frames, *parts]
            self._frames = []
            self._frames_bytes = 0
        if self._phase is _ENDED or self._transport.is_closing():
            return
        self._transport.writelines(parts)
        size = sum(map(len, parts))
        self.sent_bytes += size
        if self.is_paused:  # The transport keeps whole parts, however much of them it has sent.
            self._report(self._reported_bytes + size)

    def flush(self) -> None:
        """Writes the collected frames, and resumes deliveries unless they are still blocked."""
        self._charged_bytes = 0
        frames = self._frames
        size = self._frames_bytes
        self._frames = []
        self._frames_bytes = 0
        if self._phase is _ENDED or self._transport.is_closing():
            return
        if frames:
            self.sent_bytes += size
            if size < _VECTORED_BYTES_MIN * len(frames):
                self._transport.write(b"".join(frames))
            else:
                self._transport.writelines(frames)
        if self.is_paused or self._reported_bytes:
            self._report_unsent()
        is_blocked = self.is_paused or self._postponed
        if self._phase is _DELIVERING and not self.has_room and not is_blocked:
            self.has_room = True
            self._connection.resume_output()

    def pause(self) -> None:
        self.is_paused = True
        self.has_room = False

    def resume(self) -> None:
        self.is_paused = False
        # The transport calls this in the middle of its own write.
        asyncio.get_running_loop().call_soon(self.flush)

    def stop_deliveries(self) -> None:
        self._phase = max(self._phase, _REPLYING)
        self.has_room = False

    def close(self) -> None:
        """Closes the socket once the client has been sent everything."""
        self._phase = max(self._phase, _CLOSING)
        self.has_room = False
        self.flush()
        if not self._postponed:
            self.close_socket()

    def end(self) -> None:
        """Discards what has not been written, and all later output."""
        self._phase = _ENDED
        self.has_room = False
        self._frames = []
        self._frames_bytes = 0
        self._postponed_bytes = 0
        self._postponed.clear()
        self._stop_waiting()
        self._report(0)

    def detach(self) -> None:
        self._connection = RELEASED
        self.close_socket = self._transport.close

    def _report_unsent(self) -> None:
        unread = self._transport.get_write_buffer_size() if self.is_paused else 0
        self._report(self._frames_bytes + self._postponed_bytes + self._kept_bytes + unread)

    def _report(self, size: int) -> None:
        """Reports the unsent total to the budget. A large increase marks the client as busy."""
        if size - self._reported_bytes >= LARGE_OUTPUT_BYTES:
            self._has_sent_large = True
            self.busy_until = asyncio.get_running_loop().time() + STALLED_S
        self._reported_bytes = size
        self._budget.hold(self, size)

    # --- holding deliveries back while the node's `SendingBudget` is tight

    @property
    def account(self) -> str:
        return self._connection.account

    @property
    def read_bytes(self) -> int:
        return self.sent_bytes - self.unsent_bytes()

    @property
    def is_held_back(self) -> bool:
        return self._retry_timer is not None

    def abort(self, why: str) -> None:
        self._connection.abort(why)

    def must_wait(self) -> bool:
        """Returns whether a tight budget stops deliveries. If so, `resume_output` follows."""
        if self._phase is _ENDED:
            return False
        if self.unsent_bytes() > _UNSENT_BYTES_HIGH:
            # It waits for its own client, so it gives up its place among the budget's waiters.
            self._budget.forget(self)
        elif self._budget.admits(self, self._risk()):
            self._retries = 0
            return False
        self._retry_later()
        return True

    def _retry_later(self) -> None:
        if self._retry_timer is None:
            self._retries += 1
            pause_s = backoff_s(self._retries, _RETRY_S, _RETRY_S_MAX)
            self._retry_timer = asyncio.get_running_loop().call_later(pause_s, self.retry)

    def retry(self) -> None:
        """Resumes deliveries that were held back, or sets the timer again."""
        if self._retry_timer is None:
            return
        self._retry_timer.cancel()
        self._retry_timer = None
        if not self._budget.may_resume(self, self._risk()):
            self._retry_later()
        elif not (self._budget.is_tight and self.must_wait()):
            self._budget.forget(self)
            self._connection.resume_output()

    def note_answer(self) -> None:
        """Records that the client has sent input, so it is no longer busy with a large message."""
        self.busy_until = 0.0
        if self._retry_timer is not None:
            asyncio.get_running_loop().call_soon(self.retry)

    def _stop_waiting(self) -> None:
        self._budget.forget(self)
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None

    def _risk(self) -> Risk:
        """Estimates how much memory the next delivery would occupy, and for how long."""
        if self.busy_until > asyncio.get_running_loop().time():
            return Risk.BUSY
        if self._has_sent_large or not self._connection.expects_small_output():
            return Risk.LARGE
        return Risk.SMALL

    def unsent_bytes(self) -> int:
        socket = self._transport.get_extra_info("socket")
        in_kernel = unsent_bytes(socket.fileno()) if socket is not None else 0
        return self._transport.get_write_buffer_size() + in_kernel
