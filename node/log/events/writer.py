"""Writes a node's events, such as deletions and dropped messages, to the catalog in batches.

`PendingEvents` merges and bounds the events of one batch, and `EventLogWriter` proposes the batches
to the controller. The *source* of an event is its namespace and its caller.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NoReturn

from cluster.api import Cluster, ControllerUnavailable, TokenBucket
from cluster.interfaces import PeerError
from node.base.background.timing import SLOW_RETRY_S, retry, wait_at_most
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.store.metadata.events.model import (
    BROKER,
    EventCaller,
    EventResource,
    EventWriter,
    RecordEvents,
    Scope,
    StoredEvent,
)

logger = logging.getLogger(__name__)

# How long an event waits for its batch. Continuous events, such as drops, merge meanwhile.
DELAY_S = 1.0
CONTINUOUS_DELAY_S = 10.0
WAIT_S = 0.5  # Nobody waits longer for a write, so that a lost controller holds up no purge.
# The rate, for each operation, at which `record` may force an immediate write.
_PROMPT_PER_S = 1
_PROMPT_BURST = 20
_EVENTS_PER_COMMAND = 100
_LAST_EVENTS_S = 5.0
_DETAIL_CHARACTERS_MAX = 500

# These limit the events of one kind between two writes. Further events are summarized by source.
OF_SOURCE_MAX = 200
OF_KIND_MAX = 500
SUMMARIES_MAX = 50  # Further sources share summaries that name neither a namespace nor a user.

_SEVERAL_CALLERS = EventCaller("several callers")


class PendingEvents:
    """Holds the events until the next write. It counts every action and message, but names only a
    bounded number of resources, and summarizes the rest."""

    def __init__(self) -> None:
        self._events: dict[int, StoredEvent] = {}  # by arrival number
        self._latest: dict[object, int] = {}  # the last arrival number, by operation and resource
        self._arrivals = 0
        self._counts = Counter[object]()  # by kind, and by kind and source
        self._summaries: dict[object, dict[object, StoredEvent]] = {}  # by kind, then source

    def add(self, event: StoredEvent) -> None:
        """Merges the event with the last of its operation and resource, if it continues that one.
        The result moves to the end of the order."""
        series = event.operation, event.resource
        arrival = self._latest.get(series)
        merged = None if arrival is None else self._events[arrival].continued_by(event)
        if merged is not None:
            del self._events[self._latest[series]]
        elif self._has_room(event):
            self._counts.update([event.kind, (event.kind, event.source)])
        else:
            self._summarize(event)
            return
        self._arrivals += 1
        self._latest[series] = self._arrivals
        self._events[self._arrivals] = merged or event

    def events(self) -> list[StoredEvent]:
        summaries = [
            summary for of_kind in self._summaries.values() for summary in of_kind.values()
        ]
        return [*self._events.values(), *summaries]

    def _has_room(self, event: StoredEvent) -> bool:
        of_source = self._counts[event.kind, event.source]
        return of_source < OF_SOURCE_MAX and self._counts[event.kind] < OF_KIND_MAX

    def _summarize(self, event: StoredEvent) -> None:
        summaries = self._summaries.setdefault(event.kind, {})
        namespace, caller = event.source
        if event.source not in summaries and len(summaries) >= SUMMARIES_MAX:
            namespace = ""
            caller = BROKER if caller == BROKER else _SEVERAL_CALLERS
        summary = StoredEvent(
            event.operation,
            EventResource(Scope.NAMESPACE if namespace else Scope.CLUSTER, namespace),
            caller=caller,
            first_at_ms=event.first_at_ms,
            at_ms=event.at_ms,
            messages=event.messages,
            policy=event.policy,
            detail="further resources, too many to list",
            is_continuous=event.is_continuous,
        )
        if (earlier := summaries.get(summary.source)) is not None:
            policy = event.policy if event.policy == earlier.policy else ""
            summary = replace(earlier.plus(summary), policy=policy)
        summaries[summary.source] = summary


class EventLogWriter:
    """Writes one command at a time, which it repeats until the controller answers.

    Events gather in the *pending* batch. A timer or `flush` sets `_due`, and `run` then swaps the
    batch for an empty one and writes it. Without events, there is no timer.
    """

    def __init__(self, cluster: Cluster, counters: NodeCounters) -> None:
        self._cluster = cluster
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._writer = EventWriter(cluster.node_id, str(cluster.platform.clock.wall_ms()), 0)
        self._pending = PendingEvents()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._due = asyncio.Event()
        self._is_awaited = False  # A caller of `flush` waits for the pending batch.
        self._pending_written = asyncio.Event()  # set once the pending batch is written
        # That signal of the batch with the latest event, which may be pending or further along.
        self._latest_written: asyncio.Event | None = None
        self._immediate_writes = defaultdict[str, TokenBucket](
            partial(TokenBucket, _PROMPT_PER_S, _PROMPT_BURST)
        )

    def add(self, event: StoredEvent) -> None:
        """Takes an event that has just happened, and writes it with the next batch."""
        now_ms = self._cluster.time.now_ms()
        detail = event.detail[:_DETAIL_CHARACTERS_MAX]
        self._pending.add(replace(event, first_at_ms=now_ms, at_ms=now_ms, detail=detail))
        self._latest_written = self._pending_written
        self._counters.events[event.operation] += 0 if event.is_continuous else 1
        self._counters.event_messages[event.operation] += max(0, event.messages)
        due_at = self._loop.time() + (CONTINUOUS_DELAY_S if event.is_continuous else DELAY_S)
        if self._timer is None or due_at < self._timer_at:
            self._timer_at = due_at
            self._cancel_timer()
            self._timer = self._loop.call_at(due_at, self._due.set)

    async def record(self, event: StoredEvent, within_s: float = WAIT_S) -> None:
        """Works like `add`, but waits for the write unless the operation is part of a flood."""
        self.add(event)
        allowance = self._immediate_writes[event.operation]
        if not allowance.wait_s(1):
            allowance.take(1)
            await self.flush(within_s)

    async def flush(self, within_s: float = WAIT_S) -> None:
        """Starts the pending write now, and waits briefly until all added events are written."""
        has_pending_events = self._latest_written is self._pending_written
        if has_pending_events:
            self._is_awaited = True
            self._due.set()
        if self._latest_written is not None:
            await wait_at_most(min(within_s, WAIT_S), self._latest_written.wait())

    async def send_last(self) -> None:
        """Sends the pending events from a node whose catalog no longer advances, and so would never
        show a write. It gives up after a few seconds."""
        events, self._pending = self._pending.events(), PendingEvents()
        deadline = Deadline(_LAST_EVENTS_S)
        for first in range(0, len(events), _EVENTS_PER_COMMAND):
            command = self._command(events[first : first + _EVENTS_PER_COMMAND], is_awaited=True)
            ask = partial(self._cluster.controller.ask_leader, command)
            with suppress(PeerError):
                await retry(ask, deadline, on=PeerError)

    async def run(self) -> NoReturn:
        try:
            while True:
                await self._due.wait()
                await self._write_pending()
        finally:
            self._cancel_timer()

    async def _write_pending(self) -> None:
        events = self._pending.events()
        written = self._pending_written
        is_awaited = self._is_awaited
        self._pending = PendingEvents()
        self._pending_written = asyncio.Event()
        self._is_awaited = False
        self._due.clear()
        self._cancel_timer()
        for first in range(0, len(events), _EVENTS_PER_COMMAND):
            await self._write(events[first : first + _EVENTS_PER_COMMAND], is_awaited)
        written.set()

    async def _write(self, events: Sequence[StoredEvent], is_awaited: bool) -> None:
        for event in events:
            if event.deleted and event.caller == BROKER and event.messages > 0:
                name = f"{event.resource.namespace}/{event.resource.name}"
                logger.info("deleted %r with %d messages: %s", name, event.messages, event.detail)
        propose = partial(self._cluster.controller.propose, self._command(events, is_awaited))
        await retry(propose, on=ControllerUnavailable, pause_s=SLOW_RETRY_S)

    def _command(self, events: Sequence[StoredEvent], is_awaited: bool) -> RecordEvents:
        self._writer = replace(self._writer, sequence=self._writer.sequence + 1)
        return RecordEvents(writer=self._writer, events=tuple(events), is_awaited=is_awaited)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
