"""Moves money between accounts in three transactions, through a queue and a stream.

A customer debits an account in the ledger and sends an order. A consumer of the queue forwards the
order to the clearing topic, and a consumer of that stream credits the payee in the ledger.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from time import monotonic

import quorumq
from jepsen.checkers.bank import (
    ACCOUNTS,
    AMOUNT_MAX,
    CLEARING,
    LEDGER,
    ORDERS,
    TOPICS,
    account_of,
    amount_of,
    entry_value,
)
from jepsen.clients.kafka import KafkaLogClient
from jepsen.clients.log import LibraryLogClient, LogClient
from jepsen.clients.tellers import KafkaTeller, LibraryTeller, Output, Plan, Teller
from jepsen.cluster import TestedCluster
from jepsen.recorder import Recorder
from jepsen.workloads.workload import (
    KAFKA,
    NotDone,
    ProcessEnded,
    Workload,
    WorkloadOptions,
    retry,
    together,
)

SUBSCRIPTION = "bank"
CUSTOMERS, WORKERS = 4, 2  # The latter is for each subscription.
TRANSFER_SHARE = 0.02  # of the rate, because a transfer takes three transactions
ABORTED_EVERY = 7
# A transaction follows the first plan whose number divides its own.
PLANS = (
    (149, Plan.ABANDON),
    (ABORTED_EVERY, Plan.ABORT),
    (3, Plan.FLUSH_AND_COMMIT),
    (1, Plan.COMMIT),
)
DELIVERIES_MAX = 100  # in the life of a consumer
# A transfer counts as lost when none has advanced for much longer than sessions and transactions
# take to expire.
STALLED_S = 45.0
DRAIN_S = 150.0
LOOK_S = 0.5
NEXT_TOPIC = {ORDERS: CLEARING, CLEARING: LEDGER}


class BankWorkload(Workload):
    """Half of the processes have a transactional id, unless the run is secured.

    The sites of one bank share the `serials` of its records.
    """

    milestones = frozenset({ORDERS, CLEARING})  # A transaction has consumed from each.

    def __init__(
        self,
        cluster: TestedCluster,
        recorder: Recorder,
        random: Random,
        options: WorkloadOptions,
        *,
        serials: Iterator[int] | None = None,
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._serials = serials or count(1)
        self._transactions = count(ABORTED_EVERY)  # Every run has an abort.
        self._is_draining = self._is_drained = False

    async def set_up(self) -> None:
        async with await self.cluster.connect_as_root() as client:
            for topic in TOPICS:
                await self.create_topic(client, topic)
            await client.admin.create_subscription(
                ORDERS, SUBSCRIPTION, kind="queue", retry_delay_ms=100, retry_delay_ms_max=1_000
            )
            if self.client != KAFKA:  # A Kafka group is created by its first member.
                await client.admin.create_subscription(CLEARING, SUBSCRIPTION, kind="stream")

    async def run(self) -> None:
        customers = (self.keep_going(partial(self._order, slot)) for slot in range(CUSTOMERS))
        await together(*customers, self._work_all(), self.keep_going(self._audit))

    async def finish(self) -> None:
        async def drain() -> list[int]:
            self._is_draining = True
            async with asyncio.timeout(DRAIN_S):
                await together(self._work_all(), self._wait_until_drained())
            return []

        with suppress(ProcessEnded):  # The history records it.
            await self.operate(self.recorder.new_process(), "drain", None, drain)
        with suppress(ProcessEnded):
            ends = await self.operate(self.recorder.new_process(), "bank-close", None, self._close)
            for topic in TOPICS:
                await self.read_replicas(topic, ends[topic])

    @property
    def _is_over(self) -> bool:
        return self._is_drained if self._is_draining else self.stopping

    async def _new_teller(self, name: str, slot: int, topic: str | None) -> Teller:
        is_named = slot % 2 == 0 and self.cluster.access.token is None
        source = None if topic is None else (topic, SUBSCRIPTION)
        return LibraryTeller(await self.cluster.connect(), name if is_named else None, source)

    @asynccontextmanager
    async def _teller(self, slot: int, topic: str | None) -> AsyncIterator[Teller]:
        teller = await self._new_teller(f"{topic or 'bank-customer'}-{slot}", slot, topic)
        try:
            yield teller
        finally:
            await teller.close()

    @asynccontextmanager
    async def _auditor(self) -> AsyncIterator[LogClient]:
        async with await self.cluster.connect() as client:
            auditor = LibraryLogClient(client, LEDGER)
            try:
                yield auditor
            finally:
                await auditor.close()

    def _output(self, topic: str, account: int, amount: int) -> Output:
        return topic, account % self.partitions, entry_value(next(self._serials), account, amount)

    async def _transact(
        self, process: int, teller: Teller, inputs: list[tuple[str, int]], outputs: list[Output]
    ) -> None:
        """Raises ProcessEnded unless the teller can continue."""
        number = 1 if self._is_draining else next(self._transactions)
        plan = next(plan for divisor, plan in PLANS if number % divisor == 0)
        value = {"inputs": inputs, "outputs": outputs, "plan": plan}

        async def transact() -> object:
            await teller.transact(outputs, plan)
            return value

        try:
            await self.operate(process, "transact", value, transact)
            self.achieved.update(topic for topic, _ in inputs)
        except NotDone as error:
            if plan is Plan.ABANDON or "PRODUCER_FENCED" in str(error):
                raise

    async def _order(self, slot: int) -> None:
        process = self.recorder.new_process()
        async with self._teller(slot, None) as teller:
            async for _ in self.pace(round(CUSTOMERS / TRANSFER_SHARE)):
                payer, payee = self.random.sample(range(ACCOUNTS), 2)
                amount = self.random.randint(1, AMOUNT_MAX)
                outputs = [
                    self._output(LEDGER, payer, -amount),
                    self._output(ORDERS, payee, amount),
                ]
                await self._transact(process, teller, [], outputs)

    async def _work_all(self) -> None:
        async def keep_working(slot: int, topic: str) -> None:
            while not self._is_over:
                try:
                    await self._work(slot, topic)
                except ProcessEnded, quorumq.QuorumqError:
                    await asyncio.sleep(LOOK_S)

        await together(*(keep_working(i, topic) for topic in NEXT_TOPIC for i in range(WORKERS)))

    async def _work(self, slot: int, topic: str) -> None:
        process = self.recorder.new_process()
        async with self._teller(slot, topic) as teller:
            for _ in range(self.random.randint(1, DELIVERIES_MAX)):
                if self._is_over:
                    return
                if values := await teller.receive():
                    outputs = [
                        self._output(NEXT_TOPIC[topic], account_of(value), amount_of(value))
                        for value in values
                    ]
                    await self._transact(process, teller, [(topic, v) for v in values], outputs)

    async def _audit(self) -> None:
        """Follows the ledger, where it would see the records of open transactions."""
        process = self.recorder.new_process()
        async with self._auditor() as auditor:

            async def poll() -> list[int]:
                return [int(value) for run in (await auditor.poll()).values() for _, value in run]

            await auditor.assign(dict.fromkeys(range(self.partitions), 0))
            while not self.stopping:
                await self.operate(process, "audit", None, poll)

    async def _wait_until_drained(self) -> None:
        """Ends the consumers when every order has been credited, or when nothing advances."""
        last, changed_at = (0, 0, 0), monotonic()
        async with await self.cluster.connect_as_root() as client:
            while not self._is_drained:
                await asyncio.sleep(LOOK_S)
                with suppress(quorumq.QuorumqError):
                    is_idle = await _is_idle(client)
                    orders, cleared, credits = [await _count(client, topic) for topic in TOPICS]
                    if (orders, cleared, credits) != last:
                        last, changed_at = (orders, cleared, credits), monotonic()
                    elif is_idle:
                        is_stalled = monotonic() - changed_at > STALLED_S
                        self._is_drained = orders <= cleared <= credits or is_stalled

    async def _close(self) -> dict[str, dict[int, int]]:
        """Returns the ends of all partitions at a moment when no transaction was unfinished."""

        async def all_ends() -> dict[str, dict[int, int]]:
            return {topic: await self.end_offsets(topic) for topic in TOPICS}

        async def at_rest() -> dict[str, dict[int, int]]:
            ends = await all_ends()
            if not await _is_idle(client) or await all_ends() != ends:
                raise quorumq.errors.Unavailable("some transactions have not ended")
            return ends

        async with await self.cluster.connect_as_root() as client:
            return await retry(at_rest)


class KafkaBankWorkload(BankWorkload):
    """Kafka has no queues, so the queue's consumers remain native."""

    client = KAFKA

    async def _new_teller(self, name: str, slot: int, topic: str | None) -> Teller:
        if topic == ORDERS:
            return await super()._new_teller(name, slot, topic)
        source = None if topic is None else (topic, SUBSCRIPTION)
        return KafkaTeller(self.cluster.kafka_bootstrap, name, source)

    @asynccontextmanager
    async def _auditor(self) -> AsyncIterator[LogClient]:
        auditor = KafkaLogClient(self.cluster.kafka_bootstrap, LEDGER)
        try:
            yield auditor
        finally:
            await auditor.close()


async def _is_idle(client: quorumq.Client) -> bool:
    unfinished = await client.admin.list_transactions()
    return not (unfinished.transactions or unfinished.unavailable_coordinators)


async def _count(client: quorumq.Client, topic: str) -> int:
    """Returns the number of a topic's records, without the debits."""
    return sum(
        [int(record.value or b"") > 0 async for record in client.reader(topic, follow=False)]
    )
