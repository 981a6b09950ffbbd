"""More than a node can take in: it says so, certainly has not stored it, and needs no more memory
than its limits allow (rule R19)."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections import Counter
from pathlib import Path

import grpc
import pytest

from cluster.tasks import TaskGroup
from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from quorumq import Client, connect
from quorumq.v1 import messaging_pb2, records_pb2
from tests.integration.load import WITHIN_S, leader_of
from tests.integration.metrics import metrics
from tests.integration.stubs import Stubs, batch, read_all, stubs
from tests.integration.watching import until_none

pytestmark = pytest.mark.exhaustive

RECORD_BYTES = 200_000
AT_ONCE = 240
WAVES = 10
TAKEN_BYTES_MAX = 32 << 20  # uncommitted_bytes_max: what one partition takes in and has not stored
# Of growth. What is taken in is there as a batch, as an entry and in the storage's buffers, and
# until a call ends gRPC keeps its request twice, that of a refused one too: about ten times
# (measured: 200 to 350 MB).
MEMORY_BYTES_MAX = 14 * TAKEN_BYTES_MAX
# The accepted calls of the first wave stay open through all the others.
CALL_TIMEOUT_S = WAVES * WITHIN_S


def memory_peak_bytes(node: LocalNode) -> int:
    status = Path(f"/proc/{node.pid}/status").read_text()
    (line,) = (line for line in status.splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1]) << 10


async def put(node: Stubs, topic: str, records: records_pb2.RecordBatch) -> str:
    """ "stored", or the reason why it was not."""
    request = messaging_pb2.ProduceRequest(topic=topic, partition=0, batch=records)
    call = node.messaging.Produce(request, timeout=CALL_TIMEOUT_S)
    code, trailers = await call.code(), dict(await call.trailing_metadata())
    if code == grpc.StatusCode.OK:
        return "stored"
    assert code == grpc.StatusCode.ABORTED, await call.details()
    assert (trailers["quorumq-retriable"], trailers["quorumq-outcome"]) == ("true", "known")
    assert int(trailers["quorumq-retry-after-ms"]) > 0
    assert trailers["grpc-retry-pushback-ms"] == trailers["quorumq-retry-after-ms"]
    return str(trailers["quorumq-reason"])


async def some_end(tasks: list[asyncio.Task[str]], count: int) -> None:
    async with asyncio.timeout(WITHIN_S):
        for ended in itertools.islice(asyncio.as_completed(tasks), count):
            await ended


async def test_a_stub_above_the_limits_is_refused(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    """The leader's followers stand still, so nothing that it takes in can be stored. 480 MB are
    sent to it, of which it takes 32 MiB."""
    assert WAVES * AT_ONCE * RECORD_BYTES > MEMORY_BYTES_MAX
    await client.admin.create_topic(topic)
    leader = cluster.nodes[await leader_of(client, topic)]
    followers = [node_id for node_id in cluster.nodes if node_id != leader.node_id]
    records = batch(bytes(RECORD_BYTES))
    async with stubs(leader.client_endpoint) as node, TaskGroup("stubs") as tasks:
        assert await put(node, topic, records) == "stored"
        before = memory_peak_bytes(leader)
        for follower in followers:
            cluster.pause(follower)
        calls = []
        for _ in range(WAVES):
            wave = [tasks.start(put(node, topic, records), name="put") for _ in range(AT_ONCE)]
            refused = AT_ONCE - (0 if calls else TAKEN_BYTES_MAX // RECORD_BYTES)
            calls += wave
            await some_end(wave, refused)
        grown = memory_peak_bytes(leader) - before
        for follower in followers:
            cluster.resume(follower)
        outcomes = Counter([await call for call in calls])
    print(f"{outcomes}, memory peak + {grown >> 20} MiB")
    assert outcomes.keys() == {"stored", "THROTTLED"}
    assert outcomes["stored"] <= TAKEN_BYTES_MAX // RECORD_BYTES
    assert grown <= MEMORY_BYTES_MAX
    stored = await read_all(leader.client_endpoint, topic)
    assert len(stored[0]) == 1 + outcomes["stored"]


# Measured: 2.7 to 2.9 times on a quiet machine, up to 4.3 on a busy one, where more waits in gRPC's
# own buffers. It was 8 to 10 times when batches were copied on their way.
TIMES_MAX = 6


@pytest.mark.parametrize("kind", ["stream", "unary"])
async def test_a_leader_needs_little_more_than_it_was_sent(topic: str, kind: str) -> None:
    """30 records of 1 MB are taken in while its followers stand still. They are there as what was
    produced, as entries, which are also what is sent to both followers, and in RocksDB's buffer."""
    count, record_bytes = 30, 1_000_000
    slow_to_elect = {"election_ticks": 200}
    async with (
        LocalCluster(settings=slow_to_elect) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic(topic)
        leader = cluster.nodes[await leader_of(client, topic)]
        followers = [node_id for node_id in cluster.nodes if node_id != leader.node_id]

        async def not_taken_in() -> bool:
            return (await metrics(leader))["quorumq_inflight_bytes"] < count * record_bytes

        async with stubs(leader.client_endpoint) as node, TaskGroup("stubs") as tasks:
            assert await put(node, topic, batch(b"first")) == "stored"
            before = memory_peak_bytes(leader)
            for follower in followers:
                cluster.pause(follower)
            send = send_all if kind == "stream" else call_all
            records = [batch(os.urandom(record_bytes)) for _ in range(count)]
            sending = tasks.start(send(node, topic, records), name="send")
            await until_none(not_taken_in)
            for follower in followers:
                cluster.resume(follower)
            offsets = await sending
        grown = memory_peak_bytes(leader) - before
    print(f"memory peak + {grown / count / record_bytes:.2f} times what was sent")
    assert sorted(offsets) == list(range(1, count + 1))
    assert grown <= TIMES_MAX * count * record_bytes


async def send_all(node: Stubs, topic: str, records: list[records_pb2.RecordBatch]) -> list[int]:
    """On one stream. Returns the offsets."""
    call = node.messaging.ProduceStream(timeout=WITHIN_S)
    for number, one in enumerate(records):
        request = messaging_pb2.ProduceRequest(
            topic=topic, partition=0, request_id=number, batch=one
        )
        await call.write(messaging_pb2.ProduceStreamRequest(produce=request))
    await call.done_writing()
    return [answer.produced.base_offset async for answer in call]


async def call_all(node: Stubs, topic: str, records: list[records_pb2.RecordBatch]) -> list[int]:
    """Each with a call of its own, all at once. Returns the offsets."""
    answers = await asyncio.gather(
        *(
            node.messaging.Produce(
                messaging_pb2.ProduceRequest(topic=topic, partition=0, batch=one), timeout=WITHIN_S
            )
            for one in records
        )
    )
    return [answer.base_offset for answer in answers]
