"""Reports the progress of one connection to its session's leader.

The session's state is replicated in its partition. A *report* lists what has changed since the
previous one. Callers fill in the report that `later` or `now` returns.

The leader may *defer* a report that nobody awaits, so that it shares the flush of a later entry.

A report goes through these states:

    collecting  It is `_next_report`, and `_timer` runs.
    due         The timer has fired, or the report is urgent or full. It still collects changes.
    in flight   `_run` has taken it, and repeats it until the leader has stored it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from cluster.tasks import TaskGroupClosing
from node.base.background.timing import RETRY_S
from node.base.background.weak import ignore
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.sessions.calls import SessionContext
from node.v1 import mqtt_sessions_pb2 as pb

# Acknowledgements wait this long to share an entry. If the node dies, their messages are repeated.
LINGER_S = 0.1
_LINGERING_MAX = 2_000  # A report with this many settled or expired records is sent at once.
_CLOSING_S = 60.0  # Later, the leader finds out by itself that the connection is gone.


@dataclass(slots=True)
class Report:
    """Collects the fields of a MqttProgress. `on_stored` are called once it is durable."""

    # Offsets of records
    held: dict[int, None] = field(default_factory=dict)  # in flight to the client
    # The packet id of each record that cannot use the id that follows from its offset
    spare_ids: dict[int, int] = field(default_factory=dict)
    settled: list[int] = field(default_factory=list)  # acknowledged
    expired: list[int] = field(default_factory=list)  # before they were sent
    discarded: list[int] = field(default_factory=list)  # settled without being sent
    # Packet ids of QoS 2, by the client's latest packet
    released: list[int] = field(default_factory=list)  # PUBREC
    completed: list[int] = field(default_factory=list)  # PUBCOMP
    received: list[int] = field(default_factory=list)  # PUBLISH
    forgotten: list[int] = field(default_factory=list)  # PUBREL
    closing_expiry_s: int | None = None  # the session's expiry; only the last report has it
    is_urgent: bool = False
    on_stored: list[Callable[[], None]] = field(default_factory=list)

    @property
    def is_awaited(self) -> bool:
        is_full = len(self.settled) + len(self.expired) >= _LINGERING_MAX
        return self.is_urgent or is_full

    def encode(self, sequence: int) -> pb.MqttProgress:
        return pb.MqttProgress(
            sequence=sequence,
            held=sorted(self.held),
            spare_ids=self.spare_ids,
            settled=sorted(self.settled),
            expired=sorted(self.expired),
            discarded=self.discarded,
            released=self.released,
            completed=self.completed,
            received=self.received,
            forgotten=self.forgotten,
            closing_expiry_s=self.closing_expiry_s,
        )


@dataclass(slots=True, eq=False, repr=False)
class ProgressWriter:
    """Keeps one report in flight, and repeats it until it is stored or refused for good.

    `ended` is called once, after the closing report or with the reason why no more can follow.
    """

    context: SessionContext
    group_id: int
    epoch: int
    ended: Callable[[RequestRefused | None], None]
    has_ended: bool = False
    _next_report: Report | None = None
    _sequence: int = 0
    _timer: asyncio.TimerHandle | None = None
    _is_due: bool = False
    _is_running: bool = False  # A task is in `_run`.
    _closes_by: Deadline | None = None  # After `close`, retries end at this time.
    _deferral: asyncio.Timeout | None = None  # while the leader may be deferring a report

    def later(self) -> Report:
        """Returns the next report, which is sent within LINGER_S or behind the one in flight."""
        if (report := self._next_report) is None:
            report = self._next_report = Report()
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._mark_due)
        elif len(report.settled) + len(report.expired) >= _LINGERING_MAX:
            self._mark_due()
        return report

    def now(self, stored: Callable[[], None] | None = None) -> Report:
        """Returns the next report, which is sent without waiting for more."""
        report = self.later()
        report.is_urgent = True
        if stored is not None:
            report.on_stored.append(stored)
        self._mark_due()
        return report

    @property
    def is_behind(self) -> bool:
        """Whether so much awaits the leader that nothing more should be delivered."""
        report = self._next_report
        return (
            report is not None and len(report.settled) + len(report.expired) >= 2 * _LINGERING_MAX
        )

    def close(self, expiry_s: int) -> None:
        if not self.has_ended:
            self._closes_by = Deadline(_CLOSING_S)
            self.now().closing_expiry_s = expiry_s

    def end(self, why: RequestRefused | None) -> None:
        if not self.has_ended:
            self.has_ended = True
            if self._timer is not None:
                self._timer.cancel()
            ended = self.ended
            self.ended = ignore  # This drops the reference to the callback's owner.
            ended(why)

    @property
    def _is_next_awaited(self) -> bool:
        return self._next_report is not None and self._next_report.is_awaited

    def _mark_due(self) -> None:
        self._is_due = True
        if self._deferral is not None and self._is_next_awaited:
            self._deferral.reschedule(0)  # This interrupts `_ask_deferred` at once.
            self._deferral = None
        if not (self._is_running or self.has_ended):
            with suppress(TaskGroupClosing):
                self.context.tasks.start(self._run(), name="session progress")
                self._is_running = True

    async def _run(self) -> None:
        try:
            while self._is_due and self._next_report is not None and not self.has_ended:
                report = self._next_report
                self._next_report = None
                self._is_due = False
                if self._timer is not None:
                    self._timer.cancel()
                    self._timer = None
                await self._store(report)
                if not self.has_ended:
                    for callback in report.on_stored:
                        callback()
                if report.closing_expiry_s is not None:
                    self.end(None)
        except RequestRefused as refused:
            self.end(refused)
        finally:
            self._is_running = False

    async def _store(self, report: Report) -> None:
        self._sequence += 1
        change = pb.MqttSessionChange(epoch=self.epoch, progress=report.encode(self._sequence))
        # The lane is a semaphore that limits the concurrent requests of many sessions.
        lane = self.context.call_slots(self.group_id)
        while not self.has_ended:
            try:
                async with lane:
                    # The request that fills the lane ends the deferral of the others.
                    if report.is_awaited or self._is_next_awaited or lane.locked():
                        await self._ask(change, may_defer=False)
                    else:
                        await self._ask_deferred(change)
                return
            except RequestRefused as refused:
                is_late = self._closes_by is not None and not self._closes_by.left_s()
                if is_late or not refused.is_temporary:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _ask_deferred(self, change: pb.MqttSessionChange) -> None:
        """Repeats the request as an urgent one as soon as somebody waits for the next report."""
        try:
            async with asyncio.timeout(None) as self._deferral:
                await self._ask(change, may_defer=True)
        except TimeoutError:
            await self._ask(change, may_defer=False)
        finally:
            self._deferral = None

    async def _ask(self, change: pb.MqttSessionChange, *, may_defer: bool) -> None:
        change.may_defer = may_defer
        context = self.context
        await context.router.ask(self.group_id, context.calls.change, change, Deadline(HOLD_S))
