"""Measures how one node without replication scales with its workers.

The client is light: it repeats a serialized batch on one connection per partition.
The scenario starts a node of its own for each number of workers, and for each way of reaching them:

    direct   with `worker_listen`; each stream goes to the worker that leads its partition
    shared   through the node's one client port; a worker forwards what it does not lead

One worker is measured first and last, and the ratios use the mean, because the speed drifts.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import mean
from time import perf_counter
from typing import NamedTuple

from bench.cluster import ClusterFailed, LaunchedCluster
from bench.light_stream import LightStream
from bench.metrics import metrics
from bench.setup import Result, Setup
from bench.usage import cpu_s, rss_bytes
from quorumq.v1 import messaging_pb2, records_pb2

TOPIC = "bench-workers"
PARTITIONS = 16
RECORD_BYTES = 100
BATCH_RECORDS = 100
IN_FLIGHT = 16  # batches per partition
WORKERS_MAX = 8
_IDLE_S = 2.0
_FLUSHES = "quorumq_flush_seconds_count"
_PRODUCE_STREAM = "/quorumq.v1.MessagingService/ProduceStream"


class Rates(NamedTuple):
    records_per_s: int
    cpu_us_per_record: float  # of the supervisor and all workers
    client_cpu_us_per_record: float
    rss_mb: float
    cores: float  # that the node kept busy
    idle_cores: float  # the same without clients
    batches_per_flush: float


async def run(setup: Setup) -> Result:
    rates = {"1": await measure(setup, 1, is_direct=False)}
    for workers in (2, WORKERS_MAX):
        rates[f"{workers}"] = await measure(setup, workers, is_direct=True)
        rates[f"{workers} shared"] = await measure(setup, workers, is_direct=False)
    rates["1 again"] = await measure(setup, 1, is_direct=False)
    ones = rates["1"], rates["1 again"]
    figures: dict[str, object] = {"workers": {key: one._asdict() for key, one in rates.items()}}
    for prefix, way in (("", ""), ("shared_", " shared")):
        speedup = rates[f"2{way}"].records_per_s / mean(one.records_per_s for one in ones)
        cpu_us = rates[f"{WORKERS_MAX}{way}"].cpu_us_per_record
        cpu_ratio = cpu_us / mean(one.cpu_us_per_record for one in ones)
        figures[f"{prefix}speedup_of_2"] = round(speedup, 2)
        figures[f"{prefix}cpu_ratio_of_8"] = round(cpu_ratio, 2)
    config = {
        "nodes": 1,
        "partitions": PARTITIONS,
        "replication_factor": 1,
        "record_bytes": RECORD_BYTES,
        "batch_records": BATCH_RECORDS,
    }
    return Result(setup.seconds, figures, config)


async def measure(setup: Setup, workers: int, *, is_direct: bool) -> Rates:
    settings = {"workers": str(workers)}
    if is_direct:
        settings["worker_listen"] = f"127.0.0.1:{_free_range(workers)}"
    async with LaunchedCluster(nodes=1, settings=settings) as cluster:
        async with await cluster.access.connect(cluster.servers) as client:
            await client.admin.create_topic(
                TOPIC, partitions=PARTITIONS, replication_factor=1, retention_bytes=32 << 20
            )
            (topic,) = (await client.admin.metadata(TOPIC)).topics
        endpoints = {one.partition: one.leader.client_endpoint for one in topic.partitions}
        pids = _with_children(cluster.pids[1])
        idle_s = sum(map(cpu_s, pids))
        await asyncio.sleep(_IDLE_S)
        idle_s = sum(map(cpu_s, pids)) - idle_s
        await _produce(endpoints, setup.warmup_s)
        flushes = await _flushes(cluster)
        node_s, client_s, began = sum(map(cpu_s, pids)), cpu_s(os.getpid()), perf_counter()
        count = await _produce(endpoints, setup.seconds)
        seconds = perf_counter() - began
        node_s, client_s = sum(map(cpu_s, pids)) - node_s, cpu_s(os.getpid()) - client_s
        flushes = await _flushes(cluster) - flushes
        return Rates(
            records_per_s=round(count / seconds),
            cpu_us_per_record=round(1e6 * node_s / count, 3),
            client_cpu_us_per_record=round(1e6 * client_s / count, 3),
            rss_mb=round(sum(map(rss_bytes, pids)) / 1e6, 1),
            cores=round(node_s / seconds, 2),
            idle_cores=round(idle_s / _IDLE_S, 2),
            batches_per_flush=round(count / BATCH_RECORDS / flushes, 1),
        )


async def _flushes(cluster: LaunchedCluster) -> float:
    return (await metrics(cluster, [_FLUSHES]))["node-1"][_FLUSHES]


async def _produce(endpoints: Mapping[int, str], seconds: float) -> int:
    """Returns the number of acknowledged records."""
    ends_at = perf_counter() + seconds
    streams = (_stream(endpoint, partition, ends_at) for partition, endpoint in endpoints.items())
    return sum(await asyncio.gather(*streams))


async def _stream(endpoint: str, partition: int, ends_at: float) -> int:
    records = [records_pb2.Record(value=os.urandom(RECORD_BYTES)) for _ in range(BATCH_RECORDS)]
    batch = records_pb2.RecordBatch(
        record_count=BATCH_RECORDS, records=records_pb2.RecordList(records=records)
    )
    request = messaging_pb2.ProduceStreamRequest(
        produce=messaging_pb2.ProduceRequest(topic=TOPIC, partition=partition, batch=batch)
    ).SerializeToString()
    count = 0

    def on_response(response: bytes) -> bool:
        nonlocal count
        produced = messaging_pb2.ProduceStreamResponse.FromString(response).produced
        if produced.HasField("error"):
            raise ClusterFailed(f"a batch was refused: {produced.error.message}")
        count += produced.record_count
        return perf_counter() < ends_at

    host, _, port = endpoint.rpartition(":")
    transport, stream = await asyncio.get_running_loop().create_connection(
        lambda: LightStream(_PRODUCE_STREAM, request, IN_FLIGHT, on_response), host, int(port)
    )
    with closing(transport):
        await stream.done
    return count


def _with_children(pid: int) -> list[int]:
    found = [pid]
    for status in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # The process has ended.
            if int(status.read_text(errors="replace").rpartition(")")[2].split()[1]) == pid:
                found.append(int(status.parent.name))
    return found


def _free_range(count: int) -> int:
    """Returns the first of `count` free ports, below those that the launcher picks from."""
    for first in range(8_000, 9_000, count):
        with suppress(OSError), ExitStack() as stack:
            for port in range(first, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    raise ClusterFailed(f"found no {count} free ports in a row")
