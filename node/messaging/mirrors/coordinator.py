"""Takes each mirror through its phases, on the controller's leader.

RUNNING    The driver copies from the source. PAUSED suspends that.
DRAINING   A planned promotion copies what is left. A forced one skips this phase.
HALTING    The partitions stop accepting copied commands (see promotion.py).
RELEASING  The topics become writable, after which the mirror is PROMOTED.
DELETING   The `Tidier` removes the mirror's remains.

A mirror has a `peer_cluster_id` only if its source is a quorumq cluster. `run.whole` is the
progress that the status shows for the mirror as a whole.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import BoolValue

from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, backoff_s, wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.promotion import Promoter
from node.messaging.mirrors.promotion_checks import review_copied_rest
from node.messaging.mirrors.run import (
    NOTHING_MATCHES,
    MirrorRun,
    MirrorTools,
    PromotionStuck,
    SourceDriver,
    SourceError,
    problem_of,
)
from node.store.metadata.mirrors.apply import needs_tidying
from node.store.metadata.mirrors.commands import TidyMirror
from node.store.metadata.mirrors.model import COPYING_PHASES, MirrorPhase, StoredMirror
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPromotion

logger = logging.getLogger(__name__)

RETRY_S_MAX = 5.0
_FORGET_TIMEOUT_S = 3.0
KEEP_EMPTY_MS = 60_000  # A copy without records is set aside this long, so that status shows it.
_TOPICS_PER_STEP = 32
_ASK_TIMEOUT_S = 5.0
_WAIT_S_MAX = 60.0

_SetAside = tuple[int, int]  # the time until which a topic is set aside, and its number


@dataclass(eq=False, repr=False)
class MirrorCoordinator:
    """Runs one task for each mirror, and restarts it whenever the mirror's revision changes."""

    tools: MirrorTools
    promoter: Promoter
    driver_of: Callable[[MirrorConfig], SourceDriver]
    lift_hand_over: Callable[[MirrorRun], Awaitable[None]]  # makes the source writable again

    def __post_init__(self) -> None:
        self._context = context = self.tools.context
        self._tidier = Tidier(context)
        context.tasks.start(while_leading(context.cluster.machine, self._run), name="mirrors")

    async def _run(self) -> None:
        running: dict[tuple[int, int], asyncio.Task[None]] = {}

        def wanted() -> dict[tuple[int, int], StoredMirror]:
            rows = self._context.catalog.mirrors.values()
            return {(row.number, row.revision): row for row in rows}

        async with TaskGroup("mirrors") as tasks:
            while True:
                await self._context.until(lambda: wanted().keys() != running.keys())
                ended = [running.pop(key) for key in list(running) if key not in wanted()]
                if ended:
                    for task in ended:
                        task.cancel()
                    await asyncio.wait(ended)
                for key, row in wanted().items():
                    if key not in running:
                        running[key] = tasks.start(self._serve(row), name=f"mirror {row.name}")

    async def _serve(self, row: StoredMirror) -> None:
        run = MirrorRun(self.tools, row)
        # Another kind of broker counts as being copied until its driver says otherwise. For a
        # quorumq source, the status derives that from the stored position.
        run.whole.is_copying = row.phase in COPYING_PHASES and not row.peer_cluster_id
        is_own = not self._context.is_inherited(row)
        if row.phase is MirrorPhase.DELETING and run.config.source and is_own:
            with suppress(SourceError, RequestRefused):
                await wait_at_most(_FORGET_TIMEOUT_S, self.driver_of(run.config).forget(run))
        async with TaskGroup(row.name) as tasks:
            tasks.start(self._tidier.serve(run), name="tidy")
            with run.showing(run.whole):
                await self._run_phase_with_retries(run)
                await tasks.join()

    async def _run_phase_with_retries(self, run: MirrorRun) -> None:
        failures = 0
        logged = ""
        while True:
            try:
                return await self._run_phase(run)
            except (SourceError, RequestRefused) as error:
                problem = problem_of(error)
            except Exception as error:  # The library of a source must not stop the node.
                problem = (
                    f"unexpected {type(error).__name__}; see the log of the controller's leader"
                )
                logger.exception("mirror %s has failed", run.row.name)
            # The driver clears the problem when it makes progress, which resets the backoff.
            failures = failures + 1 if run.whole.problem else 1
            run.whole.fail(problem, self._context.now_ms())
            if problem != logged:
                logged = problem
                logger.warning("mirror %s: %s", run.row.name, problem)
            await asyncio.sleep(backoff_s(failures, RETRY_S, RETRY_S_MAX))

    async def _run_phase(self, run: MirrorRun) -> None:
        """Does the work of the mirror's phase, which may end with the change to the next phase."""
        row = run.row
        is_inherited = self._context.is_inherited(row)
        if row.phase in COPYING_PHASES and is_inherited:
            logger.warning("mirror %s is paused, because cluster_label has changed", row.name)
            await self._context.change(row, phase=MirrorPhase.PAUSED, promotion=b"")
        elif row.phase in COPYING_PHASES:
            await self._copy_until_drained(run)
        elif row.phase is MirrorPhase.PAUSED and (is_inherited or not row.peer_cluster_id):
            run.whole.behind_since_ms = self._context.now_ms()  # Nothing asks the source.
        elif row.phase is MirrorPhase.PAUSED:
            await self.lift_hand_over(run)
        elif row.phase is MirrorPhase.HALTING:
            await self.promoter.halt(row)
        elif row.phase is MirrorPhase.RELEASING:
            await self.promoter.release(row)

    async def _copy_until_drained(self, run: MirrorRun) -> None:
        """Runs the driver, which returns only when a planned promotion has copied everything. Then
        it completes the promotion's report and begins to halt."""
        row = run.row
        report = MirrorPromotion.FromString(row.promotion)
        try:
            await self.driver_of(run.config).copy(run)
            await review_copied_rest(run, report)
        except PromotionStuck as stuck:
            await self._cancel_promotion(row, str(stuck))
            return
        assert run.is_draining, f"mirror {row.name} has stopped copying"
        report.complete_until_ms = self._context.now_ms()
        if run.has_no_copies:
            report.notes.add(message=NOTHING_MATCHES)
        progress = await self.tools.board.everywhere(row)
        report.notes.extend(progress.mirror.notices)
        promotion = report.SerializeToString()
        await self._context.change(row, phase=MirrorPhase.HALTING, promotion=promotion)

    async def _cancel_promotion(self, row: StoredMirror, problem: str) -> None:
        """Returns to copying, whereupon the driver makes the source writable again."""
        text = f"the last promotion was cancelled, because it could not finish ({problem})"
        logger.warning("mirror %s: %s", row.name, text)
        report = MirrorPromotion()
        report.notes.add(message=text)
        promotion = report.SerializeToString()
        await self._context.change(row, phase=MirrorPhase.RUNNING, promotion=promotion)


class Tidier:
    """Deletes the catalog pages and the copies that a mirror no longer needs.

    The copy of a topic that the source has deleted is *set aside* until a given time. If it has no
    records, it is deleted earlier.
    """

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._catalog = context.catalog
        self._is_empty = context.router.offer("mirror.is_empty", self._is_empty_here)

    async def serve(self, run: MirrorRun) -> None:
        """Tidies up whenever something is due, until the mirror is gone."""
        catalog = self._catalog
        number = run.row.number
        examined: _SetAside = (0, 0)  # the last topic that was checked for being empty
        early_ms = run.keep_deleted_ms - KEEP_EMPTY_MS  # how much earlier an empty one is deleted
        while number in catalog.mirrors:
            now_ms = self._context.now_ms()
            unexamined = catalog.set_aside_until(number, _TOPICS_PER_STEP, examined)
            due_if_empty = [
                (until_ms, topic) for until_ms, topic in unexamined if until_ms - early_ms <= now_ms
            ]
            if needs_tidying(catalog, run.current, now_ms):
                await self._tidy(number)
            elif due_if_empty:
                await ask_all(due_if_empty, self._delete_if_empty)
                examined = due_if_empty[-1]
            else:
                next_deletion = [until_ms for until_ms, _ in catalog.set_aside_until(number, 1)]
                next_check = [until_ms - early_ms for until_ms, _ in unexamined[:1]]
                await self._wait(run, min(next_deletion + next_check, default=None))

    async def _tidy(self, number: int) -> None:
        pause_s = SLOW_RETRY_S
        with suppress(RequestRefused):
            await self._context.submit(TidyMirror(mirror=number))
            pause_s = RETRY_S / 10
        await asyncio.sleep(pause_s)

    async def _wait(self, run: MirrorRun, until_ms: int | None) -> None:
        """Waits until that time, or until the number of set-aside topics changes."""
        count = run.current.set_aside_topics
        wait_s = None
        if until_ms is not None:
            remaining_s = (until_ms - self._context.now_ms()) / 1000
            wait_s = min(max(remaining_s, SLOW_RETRY_S), _WAIT_S_MAX)
        await self._context.until(lambda: run.current.set_aside_topics != count, wait_s)

    async def _delete_if_empty(self, set_aside: _SetAside) -> None:
        """Deletes a copy without records. If a leader does not answer, it stays its full time."""
        _, number = set_aside
        if (topic := self._catalog.topic(number)) is None:
            return
        for group_id in topic.group_ids:
            router = self._context.router
            is_empty = await router.ask(group_id, self._is_empty, Empty(), Deadline(_ASK_TIMEOUT_S))
            if not is_empty.value:
                return
        await self._context.submit(DeleteTopic(topic_id=topic.topic_id))

    async def _is_empty_here(self, local: LocalReplica, _request: Empty) -> BoolValue:
        """Reports whether a partition is empty, apart from consumed records that await deletion."""
        await local.group.read_index()
        machine = local.store.machine
        topic = self._catalog.topic(local.topic)
        if any(queue.kept_letters for queue in machine.queues):
            return BoolValue(value=False)
        first_unconsumed = 0
        if topic is not None and settings_of(topic).retention_consumed:
            rows = self._catalog.consuming_subscriptions(topic.number)
            first_unconsumed = min((machine.done_below(row.source_id) for row in rows), default=0)
        return BoolValue(value=not machine.count_records(first_unconsumed, machine.next_offset))
