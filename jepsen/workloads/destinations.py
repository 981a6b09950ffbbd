"""Sends to queues and durable subscribers, and consumes them, also in transactions."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from time import monotonic
from typing import Any, ClassVar

from jepsen.checkers.destinations import ABORT, COMMIT, InboxLedger, InboxValue
from jepsen.clients.destinations import DestinationLink, InboxMessage, LinkFailed, LinkOptions
from jepsen.cluster import TestedCluster
from jepsen.history import HistoryEvent
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, together

ORDERS = "orders"
FORWARDED = "forwarded"
BACKLOG = "backlog"
EVENTS = "events"  # a topic
DURABLE = ("first", "second")  # its subscribers
INBOXES = (ORDERS, FORWARDED, BACKLOG, *DURABLE)
ROUTES = {ORDERS: (ORDERS,), BACKLOG: (BACKLOG,), FORWARDED: (FORWARDED,), EVENTS: DURABLE}
# The backlog and the second durable subscription wait for the drain.
CONSUMED = (ORDERS, ORDERS, FORWARDED, FORWARDED, DURABLE[0])
SENDERS = 4
BATCH_MAX = 8
SEND_SHARE = 0.1
ENDINGS = (COMMIT, COMMIT, ABORT)
PREFETCHES = (5, 50, 1_000)
LIFE_S = (1.0, 6.0)  # of a connection
WAIT_S = 0.1
RETRY_S = 0.3
DRAIN_S = 180.0
# The drain ends after this long without a delivery, or after the longer time if one is missing.
QUIET_S, MISSING_S = 2.0, 45.0

LinkUser = Callable[[int, DestinationLink], Awaitable[None]]


class DestinationsWorkload(Workload):
    """Each connection is a process and goes to a random node. No value is sent twice."""

    protocol: ClassVar[str]
    listener: ClassVar[tuple[str, int]]  # a node setting and its port
    # A JMS session is transacted always or never, and acknowledges all of its messages at once.
    # Outside a transaction, it waits for the confirmation of each send.
    is_jms: ClassVar[bool] = False
    confirms_acks: ClassVar[bool] = True  # outside transactions
    actions = ("admin",)  # Destinations are created on first use.
    milestones = frozenset(
        {("inbox-send", None), ("inbox-send", ABORT), ("inbox-ack", None), ("inbox-ack", COMMIT)}
    )

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values, self._indexes = count(), count()
        self._ledger = InboxLedger()
        self._is_drained = False
        self._quiet_since = 0.0
        self._draining: set[str] = set()
        setting, port = self.listener
        for node_id, node in cluster.nodes.items():
            node.settings[setting] = f"{address_of(node_id)}:{port}"

    @abstractmethod
    def link(self, host: str, options: LinkOptions) -> AbstractAsyncContextManager[DestinationLink]:
        """Connects and logs in. Raises LinkFailed."""

    @abstractmethod
    def address(self, destination: str) -> str:
        """Returns the client's name for a queue or topic, which no other workload uses."""

    async def set_up(self) -> None:
        async def create(inbox: str) -> None:
            while not await self._attempt(partial(self._subscribe, inbox), inbox):
                pass

        async with asyncio.timeout(DRAIN_S):
            await together(*map(create, INBOXES))

    async def run(self) -> None:
        async def reconnect(number: int, inbox: str) -> None:
            live = partial(self._consume, inbox) if inbox else self._send
            # Half of the connections use no transactions, so a fault finds plain writes in flight.
            is_transacted = number % 2 == 0
            while not self.stopping:
                prefetch = self.random.choice(PREFETCHES)
                await self._attempt(partial(live, is_transacted), inbox, prefetch, is_transacted)
                is_transacted = not is_transacted

        await together(
            *(reconnect(number, "") for number in range(SENDERS)),
            *(reconnect(number, inbox) for number, inbox in enumerate(CONSUMED)),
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

    async def _attempt(
        self,
        live: LinkUser,
        inbox: str,
        prefetch: int = max(PREFETCHES),
        is_transacted: bool = False,
    ) -> bool:
        host = address_of(self.random.choice(list(self.cluster.nodes)))
        client_id = f"{self.protocol}-{inbox}" if inbox in DURABLE else ""
        try:
            async with self.link(host, LinkOptions(client_id, prefetch, is_transacted)) as link:
                await live(self.recorder.new_process(), link)
        except LinkFailed:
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
        except LinkFailed as error:
            record("info", str(error))
            raise
        record("ok")
        self.achieved.add((function, asked.get("ending")))

    def _draw_ending(self, is_transacted: bool) -> str | None:
        if not is_transacted:
            return None
        return self.random.choice(ENDINGS if self.is_jms else (None, *ENDINGS))

    async def _send(self, is_transacted: bool, process: int, link: DestinationLink) -> None:
        ends_at = monotonic() + self.random.uniform(*LIFE_S)
        async for _ in self.pace(round(SENDERS / SEND_SHARE)):
            if monotonic() > ends_at:
                return
            size = self.random.randint(1, BATCH_MAX)
            destinations = self.random.choices((ORDERS, BACKLOG, EVENTS), k=size)
            ending = self._draw_ending(is_transacted)
            confirms_each = self.is_jms and not ending
            for batch in [[to] for to in destinations] if confirms_each else [destinations]:
                messages, sends = self._new_messages(batch)
                with self._operation(process, "inbox-send", sends=sends, ending=ending):
                    await link.write(messages, [], ending)

    def _new_messages(
        self, destinations: list[str]
    ) -> tuple[list[tuple[str, int]], list[InboxValue]]:
        """Returns an address and a value for each destination, and the inboxes they must reach."""
        values = [(destination, next(self._values)) for destination in destinations]
        messages = [(self.address(to), value) for to, value in values]
        return messages, [(inbox, value) for to, value in values for inbox in ROUTES[to]]

    async def _subscribe(self, inbox: str, process: int, link: DestinationLink) -> None:
        with self._operation(process, "inbox-subscribe", inbox=inbox):
            await link.subscribe(self.address(EVENTS if inbox in DURABLE else inbox))

    async def _consume(
        self, inbox: str, is_transacted: bool, process: int, link: DestinationLink
    ) -> None:
        """Ends by closing the connection, usually while it holds messages."""
        await self._subscribe(inbox, process, link)
        ends_at = monotonic() + self.random.uniform(*LIFE_S)
        held: list[InboxMessage] = []
        while True:
            held += await self._receive(inbox, process, link)
            if self.stopping or monotonic() > ends_at:
                return
            # Keeping some gives it messages to acknowledge when its node is already cut off.
            size = self.random.choice((0, len(held)) if self.is_jms else range(len(held) + 1))
            done, held = held[:size], held[size:]
            await self._acknowledge(inbox, process, link, done, self._draw_ending(is_transacted))

    async def _receive(self, inbox: str, process: int, link: DestinationLink) -> list[InboxMessage]:
        with self._operation(process, "inbox-deliver", inbox=inbox) as op:
            messages = await link.messages(WAIT_S)
            op["messages"] = [(_value_of(one), one.is_redelivered) for one in messages]
        return messages

    async def _acknowledge(
        self,
        inbox: str,
        process: int,
        link: DestinationLink,
        messages: list[InboxMessage],
        ending: str | None,
    ) -> None:
        """A transaction also sends a message, whose delivery reveals its outcome."""
        if messages:
            forwarded, sends = self._new_messages([FORWARDED] if ending else [])
            asked = {
                "inbox": inbox,
                "values": [*map(_value_of, messages)],
                "sends": sends,
                "ending": ending,
                "has_receipt": self.confirms_acks or ending is not None,
            }
            with self._operation(process, "inbox-ack", **asked):
                await link.write(forwarded, messages, ending)

    async def _drain(self, inbox: str, process: int, link: DestinationLink) -> None:
        await self._subscribe(inbox, process, link)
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


def _value_of(message: InboxMessage) -> int:
    """Returns -1, which nobody sends, for a damaged body."""
    return int(message.body) if message.body.isdigit() else -1
