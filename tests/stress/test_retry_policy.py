"""Generated stubs with the shipped retry policy, through killed leaders. gRPC repeats calls by
itself there: nobody may be told what is not so, and no record may be stored twice."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from functools import partial

import grpc
import pytest

from cluster.tasks import TaskGroup
from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.v1 import admin_pb2, messaging_pb2
from tests.integration.load import leader_of
from tests.integration.stubs import TIMEOUT_S, Stubs, batch, read_all, stubs
from tests.integration.watching import in_sync, until_none

CALLS = int(os.environ.get("QUORUMQ_STRESS_CALLS", "6000"))
KILLS = int(os.environ.get("QUORUMQ_STRESS_KILLS", "4"))
COMPARING, PLAIN = (0, 1, 2), (3, 4, 5)  # partitions, each with a caller of its own


class Caller:
    """Sends each record once. With `compares`, only if the partition is as long as it believes."""

    def __init__(self, node: Stubs, partition: int, *, compares: bool) -> None:
        self._node = node
        self._partition = partition
        self._compares = compares
        self.stored: dict[bytes, int] = {}  # by value, the offset told
        self.refused: list[bytes] = []  # certainly not stored, it was told
        self.told: Counter[str] = Counter()

    async def call(self, count: int) -> None:
        next_offset = 0
        for number in range(count):
            value = b"%d:%d" % (self._partition, number)
            request = messaging_pb2.ProduceRequest(
                topic="t", partition=self._partition, batch=batch(value)
            )
            if self._compares:
                request.expected_next_offset = next_offset
            try:
                answer = await self._node.messaging.Produce(request, timeout=TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                trailers = dict(error.trailing_metadata() or ())
                self.told[str(trailers.get("quorumq-reason", error.code().name))] += 1
                if trailers.get("quorumq-outcome") == "known":
                    self.refused.append(value)
                next_offset = await self._end()
            else:
                self.told["stored"] += 1
                self.stored[value] = answer.base_offset
                next_offset = answer.base_offset + 1

    async def _end(self) -> int:
        request = admin_pb2.ListOffsetsRequest(
            topic="t", queries=[admin_pb2.OffsetQuery(partition=self._partition)]
        )
        while True:
            try:
                (end,) = (await self._node.admin.ListOffsets(request, timeout=TIMEOUT_S)).results
            except grpc.aio.AioRpcError:
                continue  # the node that was asked is dead, the next call goes to another one
            if not end.HasField("error"):
                return int(end.offset)


async def lacking(callers: dict[int, Caller], count: int) -> str:
    """Empty when so many calls have ended."""
    ended = sum(caller.told.total() for caller in callers.values())
    return "" if ended >= count else f"{count - ended} calls more"


@pytest.mark.longer
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("calls", "kills"), [(900, 2), pytest.param(CALLS, KILLS, marks=pytest.mark.exhaustive)]
)
async def test_what_stubs_repeat_by_themselves_is_stored_once_and_answered_truly(
    calls: int, kills: int
) -> None:
    async with LocalCluster() as cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("t", partitions=len(COMPARING + PLAIN))
        endpoints = [node.client_endpoint for node in cluster.nodes.values()]
        async with stubs(*endpoints, service_config=True) as any_node, TaskGroup("calls") as tasks:
            callers = {
                partition: Caller(any_node, partition, compares=partition in COMPARING)
                for partition in COMPARING + PLAIN
            }
            calling = [
                tasks.start(caller.call(calls // len(callers)), name=f"partition {partition}")
                for partition, caller in callers.items()
            ]
            for kill in range(kills):
                await in_sync(client, "t")
                await until_none(partial(lacking, callers, (kill + 1) * calls // (kills + 2)))
                node_id = await leader_of(client, "t", kill % len(callers))
                cluster.kill(node_id)
                await cluster.restart(node_id)
            await asyncio.gather(*calling)
        print({partition: dict(caller.told) for partition, caller in callers.items()})
        stored = await read_all(cluster.nodes[1].client_endpoint, "t")
    for partition, caller in callers.items():
        places = {record.value: record.offset for record in stored[partition]}
        assert len(places) == len(stored[partition]), "a record is stored twice"
        assert {value: places.get(value) for value in caller.stored} == caller.stored
        assert not places.keys() & set(caller.refused), "refused for certain, and stored"
