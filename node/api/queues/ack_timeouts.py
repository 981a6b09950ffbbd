"""Finds the pushed consumers that hold a message beyond their acknowledgement timeout."""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import Any, Protocol

from cluster.tasks import TaskGroup
from node.api.queues.ledger import DeliveryLedger
from node.base.background.timing import every
from node.base.work.runners import PacedItems
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.matching import policies_of

_CHECK_S = 1.0
_WATCHES_PER_TURN = 200


class TimedConsumer(Protocol):
    """Describes the first field of a ledger's deliveries."""

    def ack_timeout_ms(self) -> int:
        """Returns the timeout that applies now, or 0."""


class AckWatch:
    """Dates the deliveries of one ledger by the first check that finds them unsettled.

    Delivering and settling therefore cost nothing, and a timeout is up to two checks late.
    """

    def __init__(self, ledger: DeliveryLedger[Any], on_overdue: Callable[[Any, int], None]) -> None:
        self._ledger = ledger
        self._on_overdue = on_overdue
        self._outstanding = ledger.outstanding
        self._last_tag = 0
        self._added = 0  # the tags that were found since `_prune`
        # For each consumer, the tags that each check has found, with the time of that check.
        self._found: dict[TimedConsumer, deque[tuple[int, array[int]]]] = {}

    def check(self, now_ms: int) -> None:
        if self._outstanding is not (outstanding := self._ledger.outstanding):
            self._outstanding, self._last_tag = outstanding, 0  # A rollback has restored some.
        new: dict[TimedConsumer, array[int]] = {}
        for tag in takewhile(self._last_tag.__lt__, reversed(outstanding)):
            new.setdefault(outstanding[tag][0], array("q")).append(tag)
        self._last_tag = max(self._last_tag, next(reversed(outstanding), 0))
        for consumer, tags in new.items():
            self._found.setdefault(consumer, deque()).append((now_ms, tags))
            self._added += len(tags)
        if self._added > 2 * len(outstanding):
            self._prune()
        for consumer, found in list(self._found.items()):
            while found and found[0][1][-1] not in outstanding:
                found[0][1].pop()
                if not found[0][1]:
                    found.popleft()
            if not found or not (timeout_ms := consumer.ack_timeout_ms()):
                del self._found[consumer]
            elif now_ms - found[0][0] >= timeout_ms:
                del self._found[consumer]
                self._on_overdue(consumer, timeout_ms)
                return

    def _prune(self) -> None:
        """Forgets settled tags, which would pile up behind one that is held for a long time."""
        self._added, is_held = 0, self._outstanding.__contains__
        for consumer, found in self._found.items():
            held = ((at_ms, array("q", filter(is_held, tags))) for at_ms, tags in found)
            self._found[consumer] = deque(one for one in held if one[1])

    def restart(self) -> None:
        """Scans all deliveries again, because one without a timeout may have got one."""
        self._last_tag = 0


class AckTimeouts:
    """Checks the ledgers of a node, but only while a timeout may apply to them.

    The time is that for which the event loop has run, so a paused node blames no consumer.
    """

    def __init__(self, router: PartitionRouter, tasks: TaskGroup) -> None:
        self._catalog = router.catalog
        self._all: dict[AckWatch, None] = {}
        self._timed: dict[AckWatch, None] = {}  # These have had a consumer with a timeout.
        self._is_needed = asyncio.Event()
        router.watch_catalog(self._wake)
        tasks.start(self._run(), name="acknowledgement timeouts")

    def add(self, watch: AckWatch, consumer: TimedConsumer) -> None:
        """Must follow each new consumer of the watch's ledger."""
        self._all[watch] = None
        if consumer.ack_timeout_ms():
            self._timed[watch] = None
        self._wake()

    def remove(self, watch: AckWatch) -> None:
        self._all.pop(watch, None)
        self._timed.pop(watch, None)

    def _watched(self) -> dict[AckWatch, None]:
        return self._all if policies_of(self._catalog).sets("ack_timeout_ms") else self._timed

    def _wake(self) -> None:
        if self._all and self._watched():
            self._is_needed.set()

    async def _run(self) -> None:
        now_ms = 0
        policy_changes = self._catalog.policy_changes
        while await self._is_needed.wait():
            async for elapsed_ms in every(_CHECK_S):
                now_ms += elapsed_ms
                if not (watched := list(self._watched())):
                    break
                has_changed = policy_changes != self._catalog.policy_changes
                policy_changes = self._catalog.policy_changes
                async for watch in PacedItems(watched, _WATCHES_PER_TURN):
                    if has_changed:
                        watch.restart()
                    watch.check(now_ms)
            self._is_needed.clear()
