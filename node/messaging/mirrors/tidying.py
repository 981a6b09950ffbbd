"""Deletes the catalog pages and the copies that a mirror no longer needs.

The copy of a topic that the source has deleted is *set aside* until a given time. If it has no
records, it is deleted earlier.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import BoolValue

from node.base.background.timing import RETRY_S, SLOW_RETRY_S
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.run import MirrorRun
from node.store.metadata.mirrors.apply import needs_tidying
from node.store.metadata.mirrors.commands import TidyMirror
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica

KEEP_EMPTY_MS = 60_000  # A copy without records is set aside this long, so that status shows it.
_TOPICS_PER_STEP = 32
_ASK_S, _WAIT_S_MAX = 5.0, 60.0

_Place = tuple[int, int]  # the time and the number of a topic that is set aside


class Tidier:
    """`serve` runs on the controller's leader."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._catalog = context.catalog
        self._is_empty = context.router.offer("mirror.is_empty", self._is_empty_here)

    async def serve(self, run: MirrorRun) -> None:
        """Returns when the mirror is gone."""
        catalog = self._catalog
        number = run.row.number
        examined = (0, 0)
        early_ms = run.keep_deleted_ms - KEEP_EMPTY_MS
        while number in catalog.mirrors:
            now_ms = self._context.now_ms()
            following = catalog.set_aside_until(number, _TOPICS_PER_STEP, examined)
            if needs_tidying(catalog, run.current, now_ms):
                await self._tidy(number)
            elif due := [place for place in following if place[0] - early_ms <= now_ms]:
                await ask_all(due, self._delete_if_empty)
                examined = due[-1]
            else:
                times_ms = [until_ms for until_ms, _ in catalog.set_aside_until(number, 1)]
                times_ms += [until_ms - early_ms for until_ms, _ in following[:1]]
                await self._wait(run, min(times_ms, default=None))

    async def _tidy(self, number: int) -> None:
        pause_s = SLOW_RETRY_S
        with suppress(RequestRefused):
            await self._context.submit(TidyMirror(mirror=number))
            pause_s = RETRY_S / 10
        await asyncio.sleep(pause_s)

    async def _wait(self, run: MirrorRun, until_ms: int | None) -> None:
        """Waits until that time, or until the number of set-aside topics changes."""
        count, wait_s = run.current.set_aside_topics, None
        if until_ms is not None:
            wait_s = min(max((until_ms - self._context.now_ms()) / 1000, SLOW_RETRY_S), _WAIT_S_MAX)
        await self._context.until(lambda: run.current.set_aside_topics != count, wait_s)

    async def _delete_if_empty(self, place: _Place) -> None:
        """A copy that cannot be asked is kept for the whole time."""
        if (topic := self._catalog.topic(place[1])) is None:
            return
        for group_id in topic.group_ids:
            router = self._context.router
            if not (await router.ask(group_id, self._is_empty, Empty(), Deadline(_ASK_S))).value:
                return
        await self._context.submit(DeleteTopic(topic_id=topic.topic_id))

    async def _is_empty_here(self, local: LocalReplica, _request: Empty) -> BoolValue:
        """Ignores the records that consumed retention was about to delete."""
        await local.group.read_index()
        machine = local.store.machine
        topic = self._catalog.topic(local.topic)
        first = 0
        if topic is not None and settings_of(topic).retention_consumed:
            rows = self._catalog.subscriptions_of(topic.number)
            first = min((machine.done_below(row.source_id) for row in rows), default=0)
        return BoolValue(value=not machine.count_records(first, machine.next_offset))
