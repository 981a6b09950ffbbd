"""Sends to STOMP queues and durable subscribers, and consumes them, also in transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, cycle
from random import Random
from time import monotonic
from typing import Any

from jepsen.checkers.stomp import ABORT, COMMIT, StompLedger
from jepsen.clients.stomp import PORT, StompFrame, StompIndeterminate, StompLink, stomp_link
from jepsen.cluster import TestedCluster
from jepsen.history import HistoryEvent
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, together

ORDERS, FORWARDED, BACKLOG = "/queue/stomp-orders", "/queue/stomp-forwarded", "/queue/stomp-backlog"
EVENTS = "/topic/stomp-events"
DURABLE = ("first", "second")  # Each is a client id and the name of its subscription.
INBOXES = (ORDERS, FORWARDED, BACKLOG, *DURABLE)
ROUTES = {ORDERS: (ORDERS,), BACKLOG: (BACKLOG,), FORWARDED: (FORWARDED,), EVENTS: DURABLE}
# The backlog and the second durable subscription wait for the drain.
CONSUMED = (ORDERS, ORDERS, FORWARDED, FORWARDED, DURABLE[0])
SENDERS, BATCH_MAX, SEND_SHARE = 4, 8, 0.1
# Every other connection uses no transactions, so that a fault finds plain frames in flight.
ENDINGS: tuple[tuple[str | None, ...], ...] = ((None,), (None, COMMIT, COMMIT, ABORT))
PREFETCHES = (5, 50, 1_000)
LIFE_S = (1.0, 6.0)  # of a connection
WAIT_S, RETRY_S, DRAIN_S = 0.1, 0.1, 180.0
# The drain ends after this long without a delivery, or after the longer time if one is missing.
QUIET_S, MISSING_S = 2.0, 45.0

StompLife = Callable[[int, StompLink], Awaitable[None]]


class StompWorkload(Workload):
    """Each connection is a process and goes to a random node. No value is sent twice."""

    actions = ("admin",)  # Destinations are created on first use.
    client = "STOMP 1.2"
    milestones = frozenset(
        {("stomp-send", None), ("stomp-send", ABORT), ("stomp-ack", None), ("stomp-ack", COMMIT)}
    )

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values, self._indexes = count(), count()
        self._endings = cycle(ENDINGS)
        self._ledger = StompLedger()
        self._is_drained = False
        self._quiet_since = 0.0
        self._draining: set[str] = set()
        for node_id, node in cluster.nodes.items():
            node.settings["stomp_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        async def create(inbox: str) -> None:
            while not await self._attempt(partial(self._subscribe, inbox, 1), inbox):
                pass

        async with asyncio.timeout(DRAIN_S):
            await together(*map(create, INBOXES))

    async def run(self) -> None:
        async def reconnect(live: StompLife, inbox: str = "") -> None:
            while not self.stopping:
                await self._attempt(live, inbox)

        await together(
            *(reconnect(self._send) for _ in range(SENDERS)),
            *(reconnect(partial(self._consume, inbox), inbox) for inbox in CONSUMED),
        )

    async def finish(self) -> None:
        async def empty(inbox: str) -> None:
            while not self._is_drained:
                await self._attempt(partial(self._drain, inbox), inbox)

        async def drain() -> list[int]:
            async with asyncio.timeout(DRAIN_S):
                await together(self._wait_until_drained(), *map(empty, INBOXES))
            return []

        with suppress(ProcessEnded):  # The history records it.
            await self.operate(self.recorder.new_process(), "drain", None, drain)

    async def _attempt(self, live: StompLife, inbox: str) -> bool:
        host = address_of(self.random.choice(list(self.cluster.nodes)))
        try:
            client_id = inbox if inbox in DURABLE else ""
            async with stomp_link(host, self.cluster.access, client_id) as link:
                await live(self.recorder.new_process(), link)
        except StompIndeterminate:
            await asyncio.sleep(RETRY_S)
            return False
        return True

    @contextmanager
    def _operation(self, process: int, function: str, **asked: Any) -> Iterator[dict[str, Any]]:
        """Records the block as an operation. The block may add its results to the value."""

        def record(kind: str, error: str = "") -> None:
            self.recorder.write(process, kind, function, asked, error)
            self._ledger.observe(
                HistoryEvent(
                    index=next(self._indexes), process=process, type=kind, f=function, value=asked
                )
            )

        record("invoke")
        try:
            yield asked
        except StompIndeterminate as error:
            record("info", str(error))
            raise
        record("ok")
        self.achieved.add((function, asked.get("ending")))

    async def _send(self, process: int, link: StompLink) -> None:
        ends_at, endings = monotonic() + self.random.uniform(*LIFE_S), next(self._endings)
        async for _ in self.pace(round(SENDERS / SEND_SHARE)):
            if monotonic() > ends_at:
                return
            size = self.random.randint(1, BATCH_MAX)
            frames, sends = self._new_messages(
                self.random.choices((ORDERS, BACKLOG, EVENTS), k=size)
            )
            ending = self.random.choice(endings)
            with self._operation(process, "stomp-send", sends=sends, ending=ending):
                await link.call(_enclosed(frames, ending))

    def _new_messages(
        self, destinations: list[str]
    ) -> tuple[list[StompFrame], list[tuple[str, int]]]:
        """Returns a SEND for each destination, and the inboxes that their values must reach."""
        values = [(destination, next(self._values)) for destination in destinations]
        frames = [
            StompFrame("SEND", {"destination": destination, "persistent": "true"}, str(value))
            for destination, value in values
        ]
        return frames, [(inbox, value) for to, value in values for inbox in ROUTES[to]]

    async def _subscribe(self, inbox: str, prefetch: int, process: int, link: StompLink) -> None:
        headers = {"id": "0", "destination": inbox, "ack": "client-individual"}
        headers["activemq.prefetchSize"] = str(prefetch)
        if inbox in DURABLE:
            headers |= {"destination": EVENTS, "activemq.subscriptionName": inbox}
        with self._operation(process, "stomp-subscribe", inbox=inbox):
            await link.call([StompFrame("SUBSCRIBE", headers)])

    async def _consume(self, inbox: str, process: int, link: StompLink) -> None:
        """Ends by closing the socket, usually while it holds messages."""
        await self._subscribe(inbox, self.random.choice(PREFETCHES), process, link)
        ends_at, endings = monotonic() + self.random.uniform(*LIFE_S), next(self._endings)
        held: list[StompFrame] = []
        while True:
            held += await self._receive(inbox, process, link)
            if self.stopping or monotonic() > ends_at:
                return
            # Keeping some gives it messages to acknowledge when its node is already cut off.
            size = self.random.randint(0, len(held))
            done, held = held[:size], held[size:]
            await self._acknowledge(inbox, process, link, done, self.random.choice(endings))

    async def _receive(self, inbox: str, process: int, link: StompLink) -> list[StompFrame]:
        with self._operation(process, "stomp-deliver", inbox=inbox) as op:
            messages = await link.messages(WAIT_S)
            op["messages"] = [
                (_value_of(one), one.headers.get("redelivered") == "true") for one in messages
            ]
        return messages

    async def _acknowledge(
        self,
        inbox: str,
        process: int,
        link: StompLink,
        messages: list[StompFrame],
        ending: str | None,
    ) -> None:
        """A transaction also sends a message, whose delivery reveals its outcome."""
        if messages:
            frames, sends = self._new_messages([FORWARDED] if ending else [])
            frames += [StompFrame("ACK", {"id": one.headers["ack"]}) for one in messages]
            asked = {"inbox": inbox, "values": [*map(_value_of, messages)], "sends": sends}
            with self._operation(process, "stomp-ack", **asked, ending=ending):
                await link.call(_enclosed(frames, ending))

    async def _drain(self, inbox: str, process: int, link: StompLink) -> None:
        await self._subscribe(inbox, max(PREFETCHES), process, link)
        self._draining.add(inbox)
        try:
            while not self._is_drained:
                if messages := await self._receive(inbox, process, link):
                    self._quiet_since = monotonic()
                    await self._acknowledge(inbox, process, link, messages, None)
        finally:
            self._draining.remove(inbox)

    async def _wait_until_drained(self) -> None:
        """Counts only the time during which every inbox has a subscriber."""
        self._quiet_since = monotonic()
        while not self._is_drained:
            await asyncio.sleep(WAIT_S)
            if len(self._draining) < len(INBOXES):
                self._quiet_since = monotonic()
            elif (quiet_s := monotonic() - self._quiet_since) > QUIET_S:
                self._is_drained = quiet_s > MISSING_S or not any(self._ledger.missing())


def _enclosed(frames: list[StompFrame], ending: str | None) -> list[StompFrame]:
    """Puts the frames into a transaction, if there is an ending."""
    if ending is None:
        return frames
    named = {"transaction": "t"}
    inner = [frame._replace(headers={**frame.headers, **named}) for frame in frames]
    return [StompFrame("BEGIN", named), *inner, StompFrame(ending.upper(), named)]


def _value_of(message: StompFrame) -> int:
    """Returns -1, which nobody sends, for a damaged body."""
    return int(message.body) if message.body.isdigit() else -1
