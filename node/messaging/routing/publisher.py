"""Stores the routed messages of one sender in order, in batches, and within memory limits.

A sender is a connection, an AMQP channel, or the broker itself when it publishes a will. Adapters
use the subclass `ExchangePublisher` in api/, which adds rights and quotas. `MqttPublisher` adds
MQTT's routing.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from cluster.loop_pass import Stage, running_pass
from node.base.progress import Progress
from node.log.produce.flow_control import REQUEST_BYTES, WINDOW_BYTES_MIN, PublishWindow
from node.messaging.routing.refusals import MayName, name_none
from node.messaging.routing.router import Route
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.submission import CopySequence, Failures, RefusalListener, RoutedMessage

# How long a sender without a deadline waits for a leader. An election must not fail a message.
PATIENCE_S = 60.0
# A sender waits while so much of it is unanswered. The subclass decides which copies count.
HELD_BYTES_MAX = 4 << 20
# A batch is submitted at the end of the event loop's iteration, or at these sizes.
_BATCH_MESSAGES_MAX = 1_000
_BATCH_BYTES_MAX = 256 << 10
# Further copies of a message count too, because back-pressure applies only between batches.
_EXTRA_COPY_BYTES = 128


class OrderedPublisher(ABC):
    """Collects the messages of one iteration of the event loop, and submits them together.

    `add` never refuses, so a sender awaits `room` unless `has_room` is true. `user` is the
    restricted user whose share of the node's memory the messages count toward. `sent` is for flow
    control; see `PublishWindow`.
    """

    # This gets the tag of each `add` in a batch, and the result of each message, in their order.
    # Batches may be answered in any order.
    on_answers: Callable[[list[Any], Failures], None]

    def __init__(
        self,
        core: RoutingCore,
        user: str,
        sent: Callable[[], int],
        on_refusal: RefusalListener | None = None,
        *,
        may_name: MayName = name_none,
        is_withdrawable: bool = False,
    ) -> None:
        self.batch: list[RoutedMessage] = []  # added, but not submitted yet
        self.progress = Progress()  # lets the sender wait for the answers to all it has added
        self._tags: list[Any] = []
        self._batch_bytes = 0
        self._batch_number = 0
        self._core = core
        self._pass = running_pass()
        self._user = user
        self._sequence = CopySequence(
            core.work,
            ignores_subscribers=True,
            on_refusal=on_refusal,
            may_name=may_name,
            is_withdrawable=is_withdrawable,
        )
        self._held_bytes = 0
        self._window = PublishWindow(core.back_pressure.flow, sent)
        self._unanswered_bytes = 0  # as the window counts them, without the current batch
        self._last_route: Route | None = None
        self._released = asyncio.Event()

    def add(self, messages: Sequence[RoutedMessage], tag: object) -> None:
        """Puts one or more messages into the same batch, behind all earlier ones."""
        if not self.batch:
            self._batch_number = self.progress.begin()
            self._pass.add(Stage.PUBLISH, self.flush)
        self.batch += messages
        self._tags.append(tag)
        for route, data, _ in messages:
            self._batch_bytes += len(data) + _EXTRA_COPY_BYTES * route.extra_copies
        count = len(self.batch)
        is_full = count >= _BATCH_MESSAGES_MAX or self._batch_bytes >= _BATCH_BYTES_MAX
        size = self._batch_bytes + count * REQUEST_BYTES
        if is_full or self._unanswered_bytes + size >= self._window.limit_bytes:
            self.flush()

    def flush(self) -> None:
        """Submits the current batch now."""
        if messages := self.batch:
            size = self._batch_bytes + len(messages) * REQUEST_BYTES
            self._unanswered_bytes += size
            self._last_route = messages[-1].route
            done = partial(self._answer, self._batch_number, self._tags, size)
            self.batch = []
            self._tags = []
            self._batch_bytes = 0
            self.submit(messages, done)
            if self._unanswered_bytes >= WINDOW_BYTES_MIN:
                self._window.adjust(self._unanswered_bytes, self._path)

    @abstractmethod
    def submit(self, messages: Sequence[RoutedMessage], done: Callable[[Failures], None]) -> None:
        """Sends a batch to its queues, and calls `done` in a later iteration of the event loop."""

    @property
    def has_room(self) -> bool:
        """Whether the limits of the sender, its user and its latest queues allow more messages."""
        limits = self._core.back_pressure
        return (
            self._held_bytes < HELD_BYTES_MAX
            and (not self._unanswered_bytes or self._window.admits(self._unanswered_bytes))
            and (not self._user or limits.shares.fits(self._user))
            and limits.has_room(self._sequence.last_topics)
        )

    async def room(self) -> None:
        limits = self._core.back_pressure
        while self._held_bytes >= HELD_BYTES_MAX or not self._window.admits(self._unanswered_bytes):
            self._released.clear()
            await self._released.wait()
        while self._user and not limits.shares.fits(self._user):
            await limits.shares.given()
        await limits.room(self._sequence.last_topics)

    def _path(self) -> Iterator[int]:
        """Yields the nodes that store the latest messages."""
        for topic in self._sequence.last_topics:
            yield from self._core.back_pressure.flow.leaders(topic.group_ids)
        if self._last_route is not None:
            yield from (target.node_id for target in self._last_route.transient_queues)

    def _answer(self, number: int, tags: list[Any], size: int, failures: Failures) -> None:
        self._unanswered_bytes -= size
        self._released.set()
        self.progress.end(number)
        self.on_answers(tags, failures)

    def _release(self, size: int) -> None:
        self._held_bytes -= size
        self._released.set()
