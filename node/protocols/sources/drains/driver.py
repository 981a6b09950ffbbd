"""Drives a mirror that drains queues: it moves their messages out of another broker.

The driver lists the source's queues every few seconds, and runs a `QueueDrain` for each selected
one. `MirrorRun.is_draining` is unrelated: it means that a planned promotion waits for the driver.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import ClassVar

from cluster.tasks import TaskGroup
from node.api.broker import BrokerApi
from node.api.mirrors.queue_sink import own_context
from node.api.mirrors.sources import NOTHING_MATCHES, MirrorRun, SourceError
from node.base.rpc.fan_out import ask_each
from node.protocols.sources.drains.model import FAILURES, SourceBroker, SourceQueue
from node.protocols.sources.drains.queue_drain import QueueDrain
from quorumq.v1.mirrors_pb2 import MirrorPlanItem
from quorumq.v1.policies_pb2 import PolicyImpact

QUEUES_MAX = 1_000  # Each has a connection to the source.
_OPENING_MAX = 8
_LISTING_INTERVAL_S = 5.0
_URGENT_LISTING_INTERVAL_S = 1.0
# A frozen source looks empty to the readers, so a longer gap between listings shows as lag.
_QUIET_MS = int(2 * _LISTING_INTERVAL_S * 1000)


class DrainDriver:
    """Implements SourceDriver and DrainingDriver for the broker that a subclass names."""

    BROKER: ClassVar[type[SourceBroker]]

    def __init__(self, api: BrokerApi) -> None:
        self._api = api

    def _new_broker(self, run: MirrorRun) -> SourceBroker:
        return self.BROKER(self._api, run)

    @contextmanager
    def _broker(self, run: MirrorRun) -> Iterator[SourceBroker]:
        """Yields the source, and removes the mirror's secrets from its errors."""
        broker = self._new_broker(run)
        try:
            yield broker
        except SourceError as error:
            raise SourceError(broker.problem_of(error)) from None

    async def check(self, run: MirrorRun) -> str:
        run.refuse_settings("a mirror that drains queues", "replication_factor")
        with self._broker(run) as broker:
            await broker.log_in()
            await broker.queues()
        return ""

    async def plan(self, run: MirrorRun) -> AsyncGenerator[MirrorPlanItem]:
        with self._broker(run) as broker:
            async with aclosing(broker.plan()) as items:
                async for item in items:
                    yield item

    async def estimate(self, run: MirrorRun) -> PolicyImpact:
        with self._broker(run) as broker:
            queues = [queue for queue in await broker.queues() if not queue.blocker]
            backlogs = await ask_each(queues[:QUEUES_MAX], broker.backlog)
        return await run.context.arrivals.of_backlogs(own_context(run).namespace, backlogs)

    async def copy(self, run: MirrorRun) -> None:
        if not run.config.drain:
            raise SourceError("the mirror was created without the permission to drain its source")
        async with TaskGroup("drains") as tasks:
            await _Drains(self._new_broker(run), tasks).follow_source()
            tasks.cancel()

    async def forget(self, run: MirrorRun) -> None:
        """Lets the queues in this cluster expire again. The source has nothing to clean up."""
        await run.context.resume_expiry(run.row)


class _Drains:
    """Keeps one drain for each listed queue. They continue while the listing fails."""

    def __init__(self, broker: SourceBroker, tasks: TaskGroup) -> None:
        self._broker = broker
        self._tasks = tasks
        self._opening = asyncio.Semaphore(_OPENING_MAX)
        self._running: dict[str, tuple[QueueDrain, asyncio.Task[None]]] = {}

    async def follow_source(self) -> None:
        """Returns when a planned promotion finds all queues empty."""
        broker = self._broker
        run = self._broker.run
        listed_at_ms = run.context.now_ms()
        # `run.whole` is the status of the mirror as a whole, beside that of each queue.
        run.whole.silence_ms = lambda: run.context.now_ms() - listed_at_ms
        run.whole.quiet_ms = _QUIET_MS
        while True:
            try:
                queues = await broker.queues()
                listed_at_ms = run.context.now_ms()
                notices = await broker.copy_topology(queues)
                notices += (f"{q.name} is left out: {q.blocker}" for q in queues if q.blocker)
                run.whole.notice = _summary(notices if queues else [NOTHING_MATCHES, *notices])
                self._update_drains([queue for queue in queues if not queue.blocker])
                await asyncio.sleep(0)  # The new drains now show their lag.
                run.whole.is_copying = False
            except FAILURES as error:
                run.whole.fail(broker.problem_of(error), run.context.now_ms())
            else:
                run.whole.problem = ""
                run.whole.behind_since_ms = None
                if run.is_draining and all(drain.is_done for drain, _ in self._running.values()):
                    return
            is_urgent = run.is_draining or run.whole.problem
            await asyncio.sleep(_URGENT_LISTING_INTERVAL_S if is_urgent else _LISTING_INTERVAL_S)

    def _update_drains(self, queues: Sequence[SourceQueue]) -> None:
        for name in self._running.keys() - {queue.name for queue in queues}:
            _, task = self._running.pop(name)
            task.cancel()
        for queue in queues:
            if queue.name in self._running:
                drain, _ = self._running[queue.name]
                drain.listed(queue)
            elif len(self._running) < QUEUES_MAX:
                drain = QueueDrain(self._broker, queue, self._opening)
                self._running[queue.name] = drain, self._tasks.start(drain.run(), name="queue")
        if len(queues) > QUEUES_MAX:
            raise SourceError(
                f"it selects {len(queues)} queues and drains only {QUEUES_MAX}; divide them among"
                " several mirrors with patterns"
            )


def _summary(notices: Sequence[str], shown: int = 5) -> str:
    parts = [notice.rstrip(".") for notice in notices[:shown]]
    if len(notices) > shown:
        parts.append(f"a dry run lists {len(notices) - shown} more")
    return "; ".join(parts)
