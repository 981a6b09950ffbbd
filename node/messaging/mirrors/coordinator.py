"""Takes each mirror through its phases, on the controller's leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S, backoff_s, wait_at_most
from node.base.rpc.errors import RequestRefused
from node.messaging.mirrors.promotion import Promoter
from node.messaging.mirrors.promotion_checks import review_ended_drain
from node.messaging.mirrors.run import (
    NOTHING_MATCHES,
    MirrorRun,
    MirrorTools,
    PromotionStuck,
    SourceDriver,
    SourceError,
    problem_of,
)
from node.messaging.mirrors.tidying import Tidier
from node.store.metadata.mirrors.model import COPYING_PHASES, MirrorPhase, StoredMirror
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPromotion

logger = logging.getLogger(__name__)

RETRY_S_MAX = 5.0
_FORGET_S = 3.0


class MirrorCoordinator:
    """Runs one task for each mirror, which every change of the mirror replaces."""

    def __init__(
        self,
        tools: MirrorTools,
        promoter: Promoter,
        driver_of: Callable[[MirrorConfig], SourceDriver],
        lift_hand_over: Callable[[MirrorRun], Awaitable[None]],
    ) -> None:
        self._tools = tools
        self._context = context = tools.context
        self._promoter = promoter
        self._tidier = Tidier(context)
        self._driver_of = driver_of
        self._lift_hand_over = lift_hand_over
        context.tasks.start(while_leading(context.cluster.machine, self._run), name="mirrors")

    async def _run(self) -> None:
        running: dict[tuple[int, int], asyncio.Task[None]] = {}

        def wanted() -> dict[tuple[int, int], StoredMirror]:
            rows = self._context.catalog.mirrors.values()
            return {(row.number, row.revision): row for row in rows}

        async with TaskGroup("mirrors") as tasks:
            while True:
                await self._context.until(lambda: wanted().keys() != running.keys())
                if ended := [running.pop(key) for key in list(running) if key not in wanted()]:
                    for task in ended:
                        task.cancel()
                    await asyncio.wait(ended)
                for key, row in wanted().items():
                    if key not in running:
                        running[key] = tasks.start(self._serve(row), name=f"mirror {row.name}")

    async def _serve(self, row: StoredMirror) -> None:
        run = MirrorRun(self._tools, row)
        # The stored position tells whether a quorumq source has been listed.
        run.whole.is_copying = row.phase in COPYING_PHASES and not row.peer_cluster_id
        if row.phase is MirrorPhase.DELETING and run.config.source:
            with suppress(SourceError, RequestRefused):
                await wait_at_most(_FORGET_S, self._driver_of(run.config).forget(run))
        async with TaskGroup(row.name) as tasks:
            tasks.start(self._tidier.serve(run), name="tidy")
            with run.showing(run.whole):
                await self._advance_until_done(run)
                await tasks.join()

    async def _advance_until_done(self, run: MirrorRun) -> None:
        failures, logged = 0, ""
        while True:
            try:
                return await self._advance(run)
            except (SourceError, RequestRefused) as error:
                problem = problem_of(error)
            except Exception as error:  # The library of a source must not stop the node.
                problem = (
                    f"unexpected {type(error).__name__}; see the log of the controller's leader"
                )
                logger.exception("mirror %s has failed", run.row.name)
            failures = failures + 1 if run.whole.problem else 1  # The driver clears it.
            run.whole.fail(problem, self._context.now_ms())
            if problem != logged:
                logger.warning("mirror %s: %s", run.row.name, logged := problem)
            await asyncio.sleep(backoff_s(failures, RETRY_S, RETRY_S_MAX))

    async def _advance(self, run: MirrorRun) -> None:
        """Does the work of the mirror's phase, which may end with the change to the next phase."""
        row = run.row
        if row.phase in COPYING_PHASES:
            report = MirrorPromotion.FromString(row.promotion)
            try:
                await self._driver_of(run.config).copy(run)
                await review_ended_drain(run, report)
            except PromotionStuck as stuck:
                await self._cancel_promotion(row, str(stuck))
                return
            assert run.is_draining, f"mirror {row.name} has stopped copying"
            report.complete_until_ms = self._context.now_ms()
            if run.has_no_copies:
                report.notes.add(message=NOTHING_MATCHES)
            report.notes.extend((await self._tools.board.everywhere(row)).mirror.notices)
            promotion = report.SerializeToString()
            await self._context.change(row, phase=MirrorPhase.HALTING, promotion=promotion)
        elif row.phase is MirrorPhase.PAUSED and not row.peer_cluster_id:
            run.whole.behind_since_ms = self._context.now_ms()  # Nothing asks the source.
        elif row.phase is MirrorPhase.PAUSED:
            await self._lift_hand_over(run)
        elif row.phase is MirrorPhase.HALTING:
            await self._promoter.halt(row)
        elif row.phase is MirrorPhase.RELEASING:
            await self._promoter.release(row)

    async def _cancel_promotion(self, row: StoredMirror, problem: str) -> None:
        """Returns to copying, whereupon the driver makes the source writable again."""
        text = f"the last promotion was cancelled, because it could not finish ({problem})"
        logger.warning("mirror %s: %s", row.name, text)
        report = MirrorPromotion()
        report.notes.add(message=text)
        promotion = report.SerializeToString()
        await self._context.change(row, phase=MirrorPhase.RUNNING, promotion=promotion)
