"""Prepares queues with failed jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import quorumq


async def create_queue(client: quorumq.Client, topic: str, attempts: int = 2) -> None:
    """Creates `topic`, its queue `workers` and the dead-letter topic `{topic}-failed`."""
    await client.admin.create_topic(topic, partitions=3)
    await client.admin.create_topic(f"{topic}-failed")
    await client.admin.create_subscription(
        topic,
        "workers",
        kind="queue",
        dead_letter_topic=f"{topic}-failed",
        failed_attempts_max=attempts,
        retry_delay_ms=1,
    )


async def fail_jobs(client: quorumq.Client, topic: str, reasons: Mapping[str, str]) -> None:
    """Sends a job for each key and fails it with its reason until it is a dead letter."""
    expected = await dead_letters(client, topic) + len(reasons)
    for key in reasons:
        await client.send(topic, b'{"job": "send-invoice", "amount": 1290}', key=key.encode())
    # A change of leader can repeat a delivery, so their number is not known.
    async with (
        asyncio.timeout(90),
        client.consumer(topic, "workers") as consumer,
        asyncio.TaskGroup() as tasks,
    ):
        failing = tasks.create_task(_fail_each(consumer, reasons))
        while await dead_letters(client, topic) < expected:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        failing.cancel()


async def _fail_each(consumer, reasons: Mapping[str, str]) -> None:
    async for record in consumer:
        record.retry(reason=reasons[record.key.decode()])


async def dead_letters(client: quorumq.Client, topic: str) -> int:
    """Returns how many dead letters were ever stored."""
    described = await client.admin.describe_topic(f"{topic}-failed")
    return described.partitions[0].latest_offset
