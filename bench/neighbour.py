"""Runs a client that tries to exceed its byte quota, in a process of its own.

A `stream` neighbour uses the library's producer, which back-pressure slows down. A `unary` one
calls Produce at a fixed rate and ignores `retry_after_ms`, so all that it offers reaches the nodes.

The process reads its `NeighbourPlan` from standard input, which keeps the token out of its
arguments. It answers that line and each later one with its `NeighbourTraffic` so far.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, field
from itertools import count
from time import perf_counter

import grpc.aio
import uvloop

from bench.access import BenchAccess
from bench.cluster import ClusterFailed
from quorumq import RecordFuture
from quorumq.v1 import messaging_pb2, messaging_pb2_grpc, records_pb2

RECORD_BYTES = 1 << 10
BATCH_RECORDS = 64
BATCH_BYTES = BATCH_RECORDS * RECORD_BYTES


@dataclass(frozen=True, slots=True)
class NeighbourPlan:
    """Tells a neighbour what to send. `leaders` has the endpoint of each partition's leader."""

    mode: str
    topic: str
    leaders: list[str]
    bytes_per_s: float
    ca_file: str
    token: str = field(repr=False)


@dataclass(slots=True)
class NeighbourTraffic:
    """Counts the bytes of values that were handed to the client and that were acknowledged."""

    offered_bytes: int = 0
    stored_bytes: int = 0


@asynccontextmanager
async def neighbour(
    plan: NeighbourPlan,
) -> AsyncIterator[Callable[[], Awaitable[NeighbourTraffic]]]:
    """Runs a neighbour during the block, and yields a function that returns its traffic."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.neighbour", stdin=pipe, stdout=pipe, start_new_session=True
    )
    requests, answers = process.stdin, process.stdout
    assert requests is not None
    assert answers is not None

    async def traffic(request: str = "") -> NeighbourTraffic:
        if not requests.is_closing():
            requests.write(f"{request}\n".encode())
        if not (line := await answers.readline()):
            raise ClusterFailed(f"the neighbour ended with exit code {await process.wait()}")
        return NeighbourTraffic(**json.loads(line))

    try:
        await traffic(json.dumps(asdict(plan)))
        yield traffic
    finally:
        requests.close()
        await process.wait()


async def _batches(plan: NeighbourPlan, traffic: NeighbourTraffic) -> AsyncIterator[int]:
    """Yields the partition of each batch when that batch is due."""
    began = perf_counter()
    for number in count():
        due = began + number * BATCH_BYTES / plan.bytes_per_s
        await asyncio.sleep(max(0.0, due - perf_counter()))
        traffic.offered_bytes += BATCH_BYTES
        yield number % len(plan.leaders)


async def _stream(plan: NeighbourPlan, traffic: NeighbourTraffic) -> None:
    value = os.urandom(RECORD_BYTES)

    def acknowledged(future: RecordFuture) -> None:
        traffic.stored_bytes += BATCH_BYTES if future.exception() is None else 0

    access = BenchAccess(plan.ca_file, plan.token)
    async with await access.connect(",".join(plan.leaders)) as client:
        producer = await client.producer(plan.topic).start()
        try:
            async for partition in _batches(plan, traffic):
                for _ in range(BATCH_RECORDS):
                    last = producer.send(value, partition=partition)
                last.add_done_callback(acknowledged)
                await producer.ready()
        finally:
            producer.abort()


async def _unary(plan: NeighbourPlan, traffic: NeighbourTraffic) -> None:
    access = BenchAccess(plan.ca_file, plan.token)
    records = [records_pb2.Record(value=os.urandom(RECORD_BYTES))] * BATCH_RECORDS
    batch = records_pb2.RecordBatch(record_count=BATCH_RECORDS, records={"records": records})
    async with AsyncExitStack() as stack:
        stubs = {
            leader: messaging_pb2_grpc.MessagingServiceStub(
                await stack.enter_async_context(access.channel(leader))
            )
            for leader in dict.fromkeys(plan.leaders)
        }

        async def produce(partition: int) -> None:
            request = messaging_pb2.ProduceRequest(
                topic=plan.topic, partition=partition, batch=batch
            )
            try:
                await stubs[plan.leaders[partition]].Produce(request, metadata=access.metadata)
            except grpc.aio.AioRpcError as error:
                if ("quorumq-reason", "THROTTLED") not in tuple(error.trailing_metadata() or ()):
                    raise
            else:
                traffic.stored_bytes += BATCH_BYTES

        async with asyncio.TaskGroup() as tasks:
            async for partition in _batches(plan, traffic):
                tasks.create_task(produce(partition))


async def _main() -> None:
    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(requests), sys.stdin
    )
    line = await requests.readline()
    plan, traffic = NeighbourPlan(**json.loads(line)), NeighbourTraffic()
    async with asyncio.TaskGroup() as tasks:
        sending = tasks.create_task({"stream": _stream, "unary": _unary}[plan.mode](plan, traffic))
        while line:
            print(json.dumps(asdict(traffic)), flush=True)
            line = await requests.readline()
        sending.cancel()


if __name__ == "__main__":
    uvloop.run(_main())
