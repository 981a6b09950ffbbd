"""An exclusive queue gets the copies of transactions from older and newer nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pika
import pytest

from node.local_cluster import LocalCluster
from quorumq import Client

_FULL_AT_ONE = {"x-max-length": 1, "x-overflow": "reject-publish"}


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    yield
    for owner, sender in (1, 2), (2, 1):
        await asyncio.to_thread(_commit, cluster, owner, sender, overflows=False)
    yield
    await asyncio.to_thread(_commit, cluster, 1, 2, overflows=True)


def _commit(cluster: LocalCluster, owner: int, sender: int, *, overflows: bool) -> None:
    def connect(node_id: int) -> pika.BlockingConnection:
        return pika.BlockingConnection(pika.URLParameters(cluster.nodes[node_id].amqp_url))

    with connect(owner) as owning, connect(sender) as sending:
        inbox, outbox = owning.channel(), sending.channel()
        name = inbox.queue_declare("", exclusive=True, arguments=_FULL_AT_ONE).method.queue
        outbox.queue_declare("committed-results", durable=True)
        outbox.tx_select()

        def commit() -> None:
            for queue in ("committed-results", name):
                outbox.basic_publish("", queue, b"result")
            outbox.tx_commit()

        commit()
        if overflows:
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="tx aborted"):
                commit()
        assert inbox.basic_get(name, auto_ack=True)[2] == b"result"
