"""Cron expressions keep their meaning, and new ones follow ActiveMQ."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.activemq.stomp.peer import peers

CRON = "0 9 1-7 2 1"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    def schedule() -> None:
        with peers([cluster.nodes[1].stomp_endpoint]) as connect:
            connect().send("/queue/reports", "report", AMQ_SCHEDULED_CRON=CRON)

    await asyncio.to_thread(schedule)
    (old,) = await client.schedules.list_schedules(queue="reports")
    yield
    await asyncio.to_thread(schedule)
    schedules = await client.schedules.list_schedules(queue="reports")
    assert sorted(one.timing.cron for one in schedules) == [CRON, f"activemq:{CRON}"]
    assert old in schedules
