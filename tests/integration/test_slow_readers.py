"""Clients that open a Read and take nothing, over real connections: a node ends their calls when
others wait for the memory, which takes more than gRPC offers (node/protocols/grpc/ending.py)."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from node.local_cluster import LocalCluster
from quorumq.v1 import admin_pb2, messaging_pb2
from tests.integration.stubs import TIMEOUT_S, batch, read_all, stubs

BATCHES = 30  # a client's library takes about eight before the client reads


async def how_it_ends(call: Any) -> grpc.StatusCode | None:
    """None: it goes on, and all came."""
    count = 0
    try:
        async for response in call:
            count += response.HasField("delivery")
            if count == BATCHES:
                return None
    except grpc.aio.AioRpcError as error:
        return error.code()
    raise AssertionError("a Read that follows ended by itself")


@pytest.mark.exhaustive
async def test_who_takes_nothing_makes_room_for_who_reads(tmp_path: Path) -> None:
    settings = {"read_inflight_bytes_max": 1 << 20}
    async with (
        LocalCluster(1, base_dir=tmp_path / "cluster", settings=settings) as cluster,
        stubs(cluster.servers) as node,
    ):
        config = admin_pb2.TopicConfig(replication_factor=1, partitions=1)
        creation = admin_pb2.CreateTopicRequest(name="t", config=config)
        await node.admin.CreateTopic(creation, timeout=TIMEOUT_S)
        for _ in range(BATCHES):
            request = messaging_pb2.ProduceRequest(
                topic="t", partition=0, batch=batch(os.urandom(900_000))
            )
            await node.messaging.Produce(request, timeout=TIMEOUT_S)
        following = messaging_pb2.ReadRequest(topic="t", follow=True)
        idle = [node.messaging.Read(following) for _ in range(2)]  # they fill the room
        stored = await read_all(cluster.servers, "t")
        assert len(stored[0]) == BATCHES
        # gRPC keeps its latest call alive until the next one, and an idle Read may have come last.
        await node.admin.ListTopics(admin_pb2.ListTopicsRequest(), timeout=TIMEOUT_S)
        ends = [await how_it_ends(call) for call in idle]
        assert grpc.StatusCode.CANCELLED in ends
        assert set(ends) <= {None, grpc.StatusCode.CANCELLED}
