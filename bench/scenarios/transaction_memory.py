"""transaction-memory: a million native transactions, half of them aborted, to find what grows.

Each stores a record in a topic with default retention, so aborted and committed records alternate
in its log. One commit in five also writes to a second partition, which takes two phases. Memory and
disk are sampled in each tenth of the run, and the last tenth is compared with the second. The
scenario's settings in bench/targets.py shrink the caches, whose filling would hide a leak.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator
from statistics import fmean
from time import perf_counter

from bench.cluster import ClusterFailed
from bench.setup import Result, Setup
from bench.usage import cpu_s, disk_bytes, rss_bytes
from quorumq import Client
from quorumq.errors import TransactionAborted

TOPIC = "bench-transaction-memory"
TRANSACTIONS = 1_000_000
CONCURRENCY = 64
TENTHS = 10
_CYCLE, _RECORDS_PER_CYCLE = 10, 6  # transactions, and the records that they commit
_COMMITTED, _ABORTED = b"committed", b"aborted"
_SAMPLE_S = 0.5


async def run(setup: Setup) -> Result:
    pids, folders = setup.cluster.pids, setup.cluster.data_dirs
    if not pids:
        raise ClusterFailed("the processes of an external cluster cannot be measured")
    per_tenth = _CYCLE * max(1, round(TRANSACTIONS * setup.scale / TENTHS / _CYCLE))
    total = per_tenth * TENTHS
    rss_mb: list[list[float]] = []
    disk_mb: list[list[float]] = []
    retried: Counter[str] = Counter()
    async with setup.client() as client:
        await client.admin.create_topic(
            TOPIC, partitions=2, replication_factor=setup.replication_factor
        )
        await _transact(client, iter([1]), retried)  # This creates the coordinators.
        began, nodes_s = perf_counter(), sum(map(cpu_s, pids.values()))
        async with setup.measured() as usage:
            for tenth in range(1, TENTHS + 1):
                rss_mb.append(await _run_tenth(client, per_tenth, list(pids.values()), retried))
                disk_mb.append([round(disk_bytes(folders[node]) / 1e6, 1) for node in pids])
                progress = f"{tenth * per_tenth:,} transactions, MB per node"
                print(f"{progress}: memory {rss_mb[-1]}, disk {disk_mb[-1]}", file=sys.stderr)
        seconds, nodes_s = perf_counter() - began, sum(map(cpu_s, pids.values())) - nodes_s
        committed = aborted = 0
        async for record in client.reader(TOPIC, follow=False):
            committed += record.value == _COMMITTED
            aborted += record.value != _COMMITTED
    pairs = list(zip(rss_mb[1], rss_mb[-1], strict=True))
    added_mb = max(late - early for early, late in pairs)
    return Result(
        seconds,
        {
            "transactions_per_s": round(total / seconds),
            "nodes_cpu_ms_per_transaction": round(1e3 * nodes_s / total, 3),
            "rss_growth": round(max(late / early for early, late in pairs), 3),
            "added_bytes_per_transaction": round(1e6 * added_mb / (total - 2 * per_tenth), 1),
            "retried": dict(retried),
            "tenths": {"rss_mb": rss_mb, "disk_mb": disk_mb},
            **usage,
        },
        {
            "transactions": total,
            "concurrency": CONCURRENCY,
            "replication_factor": setup.replication_factor,
        },
        failures=aborted + abs(committed - total // _CYCLE * _RECORDS_PER_CYCLE),
    )


async def _run_tenth(
    client: Client, transactions: int, pids: list[int], retried: Counter[str]
) -> list[float]:
    """Returns the mean resident memory of each node in MB."""
    numbers = iter(range(transactions))
    samples = []
    async with asyncio.TaskGroup() as group:
        running = {
            group.create_task(_transact(client, numbers, retried)) for _ in range(CONCURRENCY)
        }
        while running:
            _, running = await asyncio.wait(running, timeout=_SAMPLE_S)
            samples.append([rss_bytes(pid) for pid in pids])
    if not all(samples[-1]):
        raise ClusterFailed("a node has exited")
    return [round(fmean(of_node) / 1e6, 1) for of_node in zip(*samples, strict=True)]


async def _transact(client: Client, numbers: Iterator[int], retried: Counter[str]) -> None:
    """Repeats the transactions that an overloaded cluster aborts, and counts them by reason."""
    for number in numbers:
        while True:
            try:
                await _transact_once(client, number)
                break
            except TransactionAborted as error:
                if not error.retriable:
                    raise
                retried[error.abort_reason] += 1


async def _transact_once(client: Client, number: int) -> None:
    """Commits a transaction with an even number, and aborts any other."""
    async with client.transaction() as tx:
        if number % 2:
            tx.send(TOPIC, _ABORTED, partition=0)
            await tx.flush()  # Otherwise the cluster would never learn of the transaction.
            await tx.abort()
        else:
            tx.send(TOPIC, _COMMITTED, partition=0)
            if number % _CYCLE == 0:
                tx.send(TOPIC, _COMMITTED, partition=1)
