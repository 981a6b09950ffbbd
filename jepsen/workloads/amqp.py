"""Publishes through exchanges with confirms, and consumes with manual acks, through pika."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from time import monotonic
from typing import Any

from jepsen.checkers.amqp import DEAD_LETTERS, AmqpLedger
from jepsen.clients.amqp import (
    PORT,
    AmqpDelivery,
    AmqpIndeterminate,
    AmqpLink,
    AmqpListeners,
    AmqpRejected,
)
from jepsen.cluster import TestedCluster
from jepsen.history import HistoryEvent
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.grouped_copies import FOUNDERS, until_copies_are_grouped
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, together

EXCHANGE, RELAY, DEAD_LETTER_EXCHANGE = "orders", "relay", "rejected"
FIRST, SECOND = "first", "second"
# Only the drain consumes this queue. In the others, a message that is consumed at once can be lost
# afterwards without anyone noticing.
BACKLOG = "backlog"
QUEUES = (FIRST, SECOND, DEAD_LETTERS, BACKLOG)
ROUTES = {
    "to.first": [FIRST],
    "to.second": [SECOND],
    "to.backlog": [BACKLOG],
    "to.first.backlog": [FIRST, BACKLOG],
    "to.first.backlog.second": [FIRST, BACKLOG, SECOND],
}
PUBLISHERS, CONSUMERS = 8, 3  # The latter is for each queue.
BATCH_MAX = 8
LARGE_EVERY = 10  # Queues refer to such a message in their group's log, and copy the others.
LARGE_BYTES = 6_000
PUBLISH_SHARE = 0.1  # of the rate; the consumers must keep up
TRANSACTIONAL = 0.2  # of the publishers' connections; the others use confirms
PREFETCHES = (None, 1, 10, 100, 100)  # Without a prefetch count, a consumer polls with basic.get.
LIFE_S = (1.0, 8.0)  # of a consumer's connection
REQUEUED, REJECTED = 0.05, 0.1  # of the deliveries
WAIT_S, RETRY_S = 0.2, 0.1
# A message that a killed node held returns only when its session expires. A missing message counts
# as lost after the queues have been empty for much longer than that.
EMPTY_S = 45.0
DRAIN_S = 150.0


class AmqpWorkload(Workload):
    """Declares the topology once, so that a forgotten binding or queue is noticed. Each connection
    is a process, and no message is published twice."""

    actions = ("admin",)  # The clients declare their topology.
    client = "pika"
    milestones = frozenset({"amqp-publish", "amqp-ack", "amqp-reject"})

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values = count()
        self._ledger = AmqpLedger()
        self._is_draining = self._is_drained = False
        self._delivered_at = 0.0
        for node_id, node in cluster.nodes.items():
            node.settings["amqp_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        hosts, access = map(address_of, self.cluster.nodes), self.cluster.access
        login = ("guest", "guest") if access.token is None else (USER, access.token)
        self._listeners = AmqpListeners(hosts, self.random, login=login, tls=access.http_context)
        async with asyncio.timeout(DRAIN_S):
            while True:
                # A new cluster has yet to agree on its machine version.
                with suppress(AmqpIndeterminate):
                    async with self._listeners.link() as link:
                        return await _declare(link)
                await asyncio.sleep(RETRY_S)

    async def run(self) -> None:
        publishers = (self._reconnecting(self._publish) for _ in range(PUBLISHERS))
        await together(*publishers, self._consume_all())

    async def wait_until_working(self) -> None:
        await super().wait_until_working()
        await until_copies_are_grouped(self.cluster)

    async def finish(self) -> None:
        async def drain() -> list[int]:
            self._is_draining = True
            async with asyncio.timeout(DRAIN_S):
                await together(self._consume_all(), self._wait_until_drained())
            return []

        with suppress(ProcessEnded):  # The history records it.
            await self.operate(self.recorder.new_process(), "drain", None, drain)

    @property
    def _is_over(self) -> bool:
        return self._is_drained if self._is_draining else self.stopping

    async def _consume_all(self) -> None:
        queues = [queue for queue in QUEUES if queue != BACKLOG or self._is_draining]
        consumers = [partial(self._consume, queue) for queue in queues * CONSUMERS]
        await together(*map(self._reconnecting, consumers))

    async def _reconnecting(self, live: Callable[[int, AmqpLink], Awaitable[None]]) -> None:
        while not self._is_over:
            try:
                async with self._listeners.link() as link:
                    await live(self.recorder.new_process(), link)
            except AmqpIndeterminate, AmqpRejected:
                await asyncio.sleep(RETRY_S)

    def _record(self, process: int, kind: str, function: str, value: Any, error: str = "") -> None:
        self.recorder.write(process, kind, function, value, error)
        self._ledger.observe(HistoryEvent(index=0, type=kind, f=function, value=value))

    @contextmanager
    def _operation(self, process: int, function: str, **asked: Any) -> Iterator[dict[str, Any]]:
        """Records the block as an operation. The block may add its results to the value."""
        self._record(process, "invoke", function, asked)
        try:
            yield asked
        except (AmqpIndeterminate, AmqpRejected) as error:
            kind = "fail" if isinstance(error, AmqpRejected) else "info"
            self._record(process, kind, function, asked, str(error))
            raise
        self._record(process, "ok", function, asked)
        self.achieved.add(function)

    async def _publish(self, process: int, link: AmqpLink) -> None:
        is_transactional = self.random.random() < TRANSACTIONAL
        with self._operation(process, "amqp-open"):
            await (link.call("tx_select") if is_transactional else link.enable_confirms())
        async for _ in self.pace(round(PUBLISHERS / PUBLISH_SHARE)):
            key = self.random.choice(list(ROUTES))
            values = [next(self._values) for _ in range(self.random.randint(1, BATCH_MAX))]
            with self._operation(process, "amqp-publish", queues=ROUTES[key], values=values) as op:
                confirmed = op["confirmed"] = []
                by_tag = {link.publish(EXCHANGE, key, _body_of(value)): value for value in values}
                if is_transactional:
                    await link.commit()
                    confirmed += values
                    continue
                async for tag in link.confirmations(by_tag):
                    confirmed.append(by_tag[tag])
                if len(confirmed) < len(values):
                    raise AmqpIndeterminate("basic.nack")

    async def _consume(self, queue: str, process: int, link: AmqpLink) -> None:
        """Ends by closing the connection, usually while it holds messages."""
        prefetch = 100 if self._is_draining else self.random.choice(PREFETCHES)
        if prefetch is not None:
            with self._operation(process, "amqp-open"):
                await link.consume(queue, prefetch)
        ends_at = monotonic() + self.random.uniform(*LIFE_S)
        while not self._is_over:
            with self._operation(process, "amqp-deliver", queue=queue) as op:
                deliveries = await (link.deliveries(WAIT_S) if prefetch else link.get(queue))
                op["messages"] = [[_value_of(d), d.is_redelivered] for d in deliveries]
            if deliveries:
                self._delivered_at = monotonic()
            elif prefetch is None:
                await asyncio.sleep(WAIT_S)
            if monotonic() > ends_at and not self._is_draining:
                return
            self._settle(process, link, queue, deliveries)

    def _settle(
        self, process: int, link: AmqpLink, queue: str, deliveries: list[AmqpDelivery]
    ) -> None:
        acknowledged = []
        for delivery in deliveries:
            draw = 1.0 if self._is_draining else self.random.random()
            if draw >= REQUEUED + (REJECTED if queue == SECOND else 0):
                acknowledged.append(delivery)
                continue
            function = "amqp-requeue" if draw < REQUEUED else "amqp-reject"
            with self._operation(process, function, queue=queue, values=[_value_of(delivery)]):
                link.send("basic_nack", delivery.tag, requeue=draw < REQUEUED)
        if not acknowledged:
            return
        values = [_value_of(delivery) for delivery in acknowledged]
        with self._operation(process, "amqp-ack", queue=queue, values=values):
            multiple = self.random.random() < 0.5
            for delivery in acknowledged[-1:] if multiple else acknowledged:
                link.send("basic_ack", delivery.tag, multiple=multiple)

    async def _wait_until_drained(self) -> None:
        """Ends the consumers once the queues are empty and no message is missing, or once they
        have been empty for so long that the missing ones are lost."""
        empty_since = monotonic()
        while not self._is_drained:
            await asyncio.sleep(WAIT_S)
            if await self._are_empty():
                idle_s = monotonic() - max(empty_since, self._delivered_at)
                self._is_drained = idle_s > (EMPTY_S if self._ledger.missing() else 1)
            else:
                empty_since = monotonic()

    async def _are_empty(self) -> bool:
        with suppress(AmqpIndeterminate, AmqpRejected):
            async with self._listeners.link() as link:
                states = [await link.call("queue_declare", q, passive=True) for q in QUEUES]
            return not any(state.message_count for state in states)
        return False


def _body_of(value: int) -> bytes:
    return (b"%d" % value).ljust(0 if value % LARGE_EVERY else LARGE_BYTES)


def _value_of(delivery: AmqpDelivery) -> int:
    """Returns -1, which nobody sends, for a damaged body."""
    digits = delivery.body.rstrip()
    return int(digits) if digits.isdigit() and delivery.body == _body_of(int(digits)) else -1


async def _declare(link: AmqpLink) -> None:
    """The second queue is bound through another exchange, and has a dead-letter exchange."""
    kinds = {EXCHANGE: "topic", RELAY: "fanout", DEAD_LETTER_EXCHANGE: "fanout"}
    for exchange, kind in kinds.items():
        await link.call("exchange_declare", exchange, kind, durable=True)
    # Dead letters cross between shared groups, while the other queues have one in common.
    for queue in (FOUNDERS[0], DEAD_LETTERS, *FOUNDERS[2:], FIRST, SECOND, BACKLOG):
        arguments = {"x-dead-letter-exchange": DEAD_LETTER_EXCHANGE} if queue == SECOND else {}
        await link.call("queue_declare", queue, durable=True, arguments=arguments)
    await link.call("queue_bind", FIRST, EXCHANGE, "*.first.#")
    await link.call("queue_bind", BACKLOG, EXCHANGE, "#.backlog.#")
    await link.call("exchange_bind", RELAY, EXCHANGE, "#.second")
    await link.call("queue_bind", SECOND, RELAY)
    await link.call("queue_bind", DEAD_LETTERS, DEAD_LETTER_EXCHANGE)
