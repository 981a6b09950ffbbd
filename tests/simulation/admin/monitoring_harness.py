"""Runs monitoring scenarios with the Python client against a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import quorumq
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import with_client
from tests.simulation.cluster import SimCluster


class Shop:
    """Has the topics `jobs` and `dead`, and helpers that take records through their life."""

    def __init__(self, cluster: SimCluster, client: quorumq.Client) -> None:
        self.cluster = cluster
        self.client = client
        self.admin = client.admin

    async def queue(self, name: str = "q", **settings: Any) -> None:
        settings = {"start": "earliest", "dead_letter_topic": "dead", **settings}
        await self.admin.create_subscription("jobs", name, kind="queue", **settings)

    async def send(self, *keys: bytes, partition: int = 0, **options: Any) -> None:
        async with self.client.producer("jobs", name="shop") as producer:
            for key in keys:
                producer.send(
                    b"value", key=key, partition=partition, options=quorumq.RecordOptions(**options)
                )

    async def give_up(self, reasons: Sequence[str], name: str = "q") -> None:
        """Dead-letters one record for each reason."""
        async with self.client.consumer("jobs", name, window_records=1_000) as consumer:
            for reason in reasons:
                (await anext(consumer)).dead_letter(reason=reason)
        await asyncio.sleep(1)

    async def redrive(self, **selection: Any) -> pb.Operation:
        operation = await self.admin.redrive("dead", **selection)
        return [one async for one in self.admin.watch_operation(operation.operation_id)][-1]

    async def trace(self, offset: int, topic: str = "jobs") -> pb.RecordTrace:
        (trace,) = (await self.admin.trace(topic, 0, offset)).traces
        return trace

    async def current(self, offset: int, name: str = "q") -> pb.DeliveryTrace:
        response = await self.admin.trace("jobs", 0, offset, subscription=name)
        return response.traces[0].subscriptions[0].deliveries[-1]

    async def waits(self, offset: int, name: str = "q") -> list[str]:
        delivery = await self.current(offset, name)
        return [quorumq.WaitReason(wait.reason).name for wait in delivery.waits]

    def group_id(self, topic: str, partition: int = 0) -> int:
        found = self.cluster.brokers()[0].controller.catalog.topic_by_name(f"default/{topic}")
        assert found is not None
        return found.group_ids[partition]

    def leader_of(self, topic: str, partition: int = 0) -> int:
        group_id = self.group_id(topic, partition)
        leaders = (b for b in self.cluster.brokers() if b.router.led_here(group_id) is not None)
        return next(leaders).router.node_id


@with_client(until_s=3_600).extend
async def shop(cluster, client, *, partitions=1, copies=3, dead_copies=3, **config):
    """`config` holds further settings of `jobs`."""
    create = client.admin.create_topic
    await create("jobs", partitions=partitions, replication_factor=copies, **config)
    await create("dead", partitions=partitions, replication_factor=dead_copies)
    yield Shop(cluster, client)
