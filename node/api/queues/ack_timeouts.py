"""Finds the pushed consumers that hold a message beyond their acknowledgement timeout.

An adapter keeps its unsettled deliveries in a DeliveryLedger, under rising numbers called tags.
Each ledger has an AckWatch, and the node's AckTimeouts checks the watches once a second.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import Any, NamedTuple, Protocol

from cluster.tasks import TaskGroup
from node.api.queues.ledger import DeliveryLedger
from node.base.background.timing import every
from node.base.work.pace import paced
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.matching import policies_of

_CHECK_INTERVAL_S = 1.0


class TimedConsumer(Protocol):
    """The adapter's consumer, which is the first field of each delivery in a DeliveryLedger."""

    def ack_timeout_ms(self) -> int:
        """Returns the timeout that applies now, or 0."""


class _DatedTags(NamedTuple):
    """The deliveries to one consumer that the check at `at_ms` was the first to see."""

    at_ms: int
    tags: array[int]  # newest first, so that `pop` removes the oldest; never empty


class AckWatch:
    """Dates the deliveries of one ledger by the first check that finds them unsettled.

    Delivering and settling therefore cost nothing, and a timeout is up to two checks late.
    """

    def __init__(self, ledger: DeliveryLedger[Any], on_overdue: Callable[[Any, int], None]) -> None:
        self._ledger = ledger
        self._on_overdue = on_overdue
        self._outstanding = ledger.outstanding  # the ledger's deliveries by tag, not a copy
        self._last_tag = 0  # the highest tag that has been dated
        self._dated_since_prune = 0  # a number of tags
        # Oldest first. Settled tags stay here until a check drops them.
        self._dated: dict[TimedConsumer, deque[_DatedTags]] = {}

    def check(self, now_ms: int) -> None:
        """Calls `on_overdue` for at most one consumer, whose oldest delivery has timed out."""
        self._date_new_deliveries(now_ms)
        if self._dated_since_prune > 2 * len(self._outstanding):  # Most of them are settled.
            self._prune()
        for consumer, batches in list(self._dated.items()):
            oldest_ms = self._oldest_unsettled_ms(batches)
            if oldest_ms is None:
                del self._dated[consumer]
                continue
            timeout_ms = consumer.ack_timeout_ms()
            if not timeout_ms:
                del self._dated[consumer]
            elif now_ms - oldest_ms >= timeout_ms:
                del self._dated[consumer]
                self._on_overdue(consumer, timeout_ms)
                return

    def _date_new_deliveries(self, now_ms: int) -> None:
        outstanding = self._ledger.outstanding
        if outstanding is not self._outstanding:  # A rollback has restored earlier tags.
            self._outstanding = outstanding
            self._last_tag = 0
        new_tags: dict[TimedConsumer, array[int]] = {}
        is_undated = self._last_tag.__lt__  # `tag > _last_tag`, without a Python call for each tag
        for tag in takewhile(is_undated, reversed(outstanding)):
            consumer = outstanding[tag][0]
            new_tags.setdefault(consumer, array("q")).append(tag)
        newest_tag = next(reversed(outstanding), 0)
        self._last_tag = max(self._last_tag, newest_tag)
        for consumer, tags in new_tags.items():
            self._dated.setdefault(consumer, deque()).append(_DatedTags(now_ms, tags))
            self._dated_since_prune += len(tags)

    def _oldest_unsettled_ms(self, batches: deque[_DatedTags]) -> int | None:
        """Returns the date of the oldest unsettled tag, and drops the settled tags before it."""
        while batches:
            at_ms, tags = batches[0]
            if tags[-1] in self._outstanding:
                return at_ms
            tags.pop()
            if not tags:
                batches.popleft()
        return None

    def _prune(self) -> None:
        """Forgets settled tags, which would pile up behind one that is held for a long time."""
        self._dated_since_prune = 0
        is_unsettled = self._outstanding.__contains__
        for consumer, batches in self._dated.items():
            remaining: deque[_DatedTags] = deque()
            for at_ms, tags in batches:
                if unsettled := array("q", filter(is_unsettled, tags)):
                    remaining.append(_DatedTags(at_ms, unsettled))
            self._dated[consumer] = remaining

    def restart(self) -> None:
        """Makes the next check scan all deliveries, because a policy may have added a timeout."""
        self._last_tag = 0


class AckTimeouts:
    """Checks the ledgers of a node, but only while a timeout may apply to them.

    Only time in which the event loop runs is counted, so a paused node blames no consumer.
    """

    def __init__(self, router: PartitionRouter, tasks: TaskGroup) -> None:
        self._catalog = router.catalog
        self._all: dict[AckWatch, None] = {}  # an ordered set, as is `_timed`
        self._timed: dict[AckWatch, None] = {}  # These have had a consumer with a timeout.
        self._is_needed = asyncio.Event()
        router.watch_catalog(self._wake)
        tasks.start(self._run(), name="acknowledgement timeouts")

    def add(self, watch: AckWatch, consumer: TimedConsumer) -> None:
        """Registers the watch. Call this for each new consumer of its ledger."""
        self._all[watch] = None
        if consumer.ack_timeout_ms():
            self._timed[watch] = None
        self._wake()

    def remove(self, watch: AckWatch) -> None:
        self._all.pop(watch, None)
        self._timed.pop(watch, None)

    def _watched(self) -> dict[AckWatch, None]:
        """Returns the watches to check. A policy can give any consumer a timeout at any time."""
        return self._all if policies_of(self._catalog).sets("ack_timeout_ms") else self._timed

    def _wake(self) -> None:
        if self._all and self._watched():
            self._is_needed.set()

    async def _run(self) -> None:
        now_ms = 0
        policy_changes = self._catalog.policy_changes
        while await self._is_needed.wait():
            async for elapsed_ms in every(_CHECK_INTERVAL_S):
                now_ms += elapsed_ms
                watched = list(self._watched())
                if not watched:
                    break
                policies_changed = policy_changes != self._catalog.policy_changes
                policy_changes = self._catalog.policy_changes
                async for watch in paced(watched):
                    if policies_changed:
                        watch.restart()
                    watch.check(now_ms)
            self._is_needed.clear()
