"""Turns each order into exactly one invoice and one shipment, although a worker is killed.

`python exactly_once.py localhost:9400` runs the steps `place`, `crash`, `work` and `report`.
Name a step after the address to run it alone, for example to kill a node during `work`.
"""

import asyncio
import os
import signal
import sys

import quorumq
from quorumq.errors import TransactionAborted, TransactionOutcomeUnknown

ORDERS, INVOICES, SHIPMENTS = "example-checkout", "example-invoices", "example-shipments"
ORDER_COUNT = 50


async def place(client: quorumq.Client) -> None:
    for topic in (ORDERS, INVOICES, SHIPMENTS):
        await client.admin.create_topic(topic)
    await client.admin.create_subscription(ORDERS, "billing", kind="queue", retry_delay_ms=100)
    async with client.producer(ORDERS) as producer:
        for number in range(ORDER_COUNT):
            producer.send(b"order %d" % number)


async def process(client: quorumq.Client, order: quorumq.ConsumedRecord, crashes: bool) -> None:
    # The id is optional. With it, a restarted worker aborts what its predecessor left open at
    # once, instead of waiting for that transaction's timeout.
    async with client.transaction("example-billing-1") as tx:
        tx.ack(order)
        tx.send(INVOICES, order.value)
        if crashes:
            await tx.flush()  # The invoice is stored now, but the shipment is not.
            os.kill(os.getpid(), signal.SIGKILL)
        tx.send(SHIPMENTS, order.value)


async def work(client: quorumq.Client, crash_at: bytes = b"") -> None:
    """Processes orders until none is left. A service would call `consumer.run` instead."""
    async with client.consumer(ORDERS, "billing", lease_ms=2_000) as consumer:
        while await has_orders(client):
            for order in await consumer.getmany(10, timeout_ms=200):
                try:
                    await process(client, order, order.value == crash_at)
                except TransactionAborted as error:
                    if not error.retriable:  # Otherwise the order is simply delivered again.
                        raise
                except TransactionOutcomeUnknown:
                    continue  # The order comes again only if the transaction has not committed.


async def has_orders(client: quorumq.Client) -> bool:
    (partition,) = (await client.admin.describe_subscription(ORDERS, "billing")).partitions
    counts = partition.backlog_records, partition.leased_records, partition.delayed_records
    return any(counts) or partition.HasField("error")  # It has no counts during an election.


async def crash(client: quorumq.Client) -> None:
    await work(client, crash_at=b"order 7")


async def report(client: quorumq.Client) -> None:
    for name, topic in (("invoices", INVOICES), ("shipments", SHIPMENTS)):
        async with client.reader(topic, follow=False) as reader:
            orders = [record.value async for record in reader]
        print(f"{len(orders)} {name} for {len(set(orders))} orders")


async def main(servers: str = "localhost:9400", step: str = "") -> None:
    async with quorumq.connect(servers) as client:
        if step:
            await {"place": place, "crash": crash, "work": work, "report": report}[step](client)
            return
        await place(client)
        worker = await asyncio.create_subprocess_exec(sys.executable, __file__, servers, "crash")
        print("the first worker was killed by signal", -await worker.wait())
        await work(client)
        await report(client)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
