"""rebuild: the latency of live produces before and while a node with an empty disk is filled again.

The rebuild is limited to the nodes' `transfer_bytes_per_s` from its start, and is measured until it
ends or for `seconds`. If it has not ended by then, a short part without a limit follows.
`scale` reduces the stored data.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from time import perf_counter
from typing import Any

from bench.cluster import ClusterFailed
from bench.filling import fill
from bench.health import whole
from bench.load import Sample, SteadyLoad, latencies_of
from bench.scenarios.catch_up import begin_anew
from bench.setup import Result, Setup
from quorumq import Client
from quorumq.v1.admin_pb2 import TransferProgress

STORED, LIVE = "bench-rebuild-stored", "bench-rebuild-live"
STORED_BYTES = 10_000_000_000  # on each node
STORED_RECORD_BYTES = 50_000
BATCH_BYTES = 256 << 10
PARTITIONS = 6
RECORD_BYTES = 100
RECORDS_PER_S = 100
_LOOK_S = 0.5
_USUAL_S_MAX = 30.0
_UNLIMITED_S_MAX = 15.0
_STALL_S = 60.0


@dataclass(frozen=True, slots=True)
class _Part:
    """A period of the rebuild, with the time and the result of each look at its progress."""

    began: float
    ended: float
    looks: list[tuple[float, TransferProgress]]
    is_complete: bool

    @property
    def mb_per_s(self) -> float:
        (began, first), (ended, last) = self.looks[0], self.looks[-1]
        return round((last.done_bytes - first.done_bytes) / (ended - began) / 1e6, 1)

    def prediction(self) -> dict[str, float]:
        """Returns how far off the prediction of the end was halfway through."""
        middle, halfway = self.looks[len(self.looks) // 2]
        return {
            "halfway_predicted_s": round(halfway.remaining_ms / 1000, 1),
            "halfway_actual_s": round(self.ended - middle, 1),
        }


async def run(setup: Setup) -> Result:
    records = round(STORED_BYTES * setup.scale / STORED_RECORD_BYTES)
    stored_bytes = records * STORED_RECORD_BYTES
    async with setup.administrator() as client:
        began = perf_counter()
        await _store(setup, client, records)
        figures: dict[str, Any] = {"filling_s": round(perf_counter() - began, 1)}
        limit = (await client.admin.get_cluster()).nodes[0].transfers.limit_bytes_per_s
        if not limit:
            raise ClusterFailed("the nodes need the setting transfer_bytes_per_s")
        async with _live(client) as before:
            await asyncio.sleep(setup.warmup_s)
            began = perf_counter()
            await asyncio.sleep(min(setup.seconds, _USUAL_S_MAX))
            spans = {"usual": (began, perf_counter())}
    await begin_anew(setup, max(setup.cluster.pids))
    async with setup.administrator() as client, _live(client) as beside:
        async with setup.measured() as usage:
            limited = await _watch(client, setup.seconds)
        spans["limited"] = limited.began, limited.ended
        if len(limited.looks) < 2:
            raise ClusterFailed("the limited rebuild was too short: raise --seconds or --scale")
        figures["limited_mb_per_s"] = limited.mb_per_s
        figures["limited_mb"] = round(limited.looks[-1][1].done_bytes / 1e6)
        if limited.is_complete:
            figures |= limited.prediction()
            for topic in (STORED, LIVE):
                await whole(client, topic)
        else:
            await client.admin.set_transfer_limit(0)
            unlimited = await _watch(client, min(setup.seconds, _UNLIMITED_S_MAX))
            if len(unlimited.looks) >= 2:
                spans["unlimited"] = unlimited.began, unlimited.ended
                figures["unlimited_mb_per_s"] = unlimited.mb_per_s
    figures = _latencies(before.samples + beside.samples, spans) | figures | usage
    config = {
        "stored_mb": round(stored_bytes / 1e6),
        "limit_mb_per_s": limit / 1e6,
        "partitions": PARTITIONS,
        "replication_factor": setup.replication_factor,
        "records_per_s": RECORDS_PER_S,
    }
    seconds = limited.ended - limited.began
    return Result(seconds, figures, config, before.failures + beside.failures)


async def _store(setup: Setup, client: Client, records: int) -> None:
    for topic in (STORED, LIVE):
        await client.admin.create_topic(
            topic, partitions=PARTITIONS, replication_factor=setup.replication_factor
        )
    await fill(
        client,
        STORED,
        records=records,
        record_bytes=STORED_RECORD_BYTES,
        batch_bytes_max=BATCH_BYTES,
    )
    await whole(client, STORED)


@contextlib.asynccontextmanager
async def _live(client: Client) -> AsyncIterator[SteadyLoad]:
    """The failover before a rebuild is not its cost, so the load begins with a reply."""
    async with client.producer(LIVE, linger_ms=0) as producer:
        await asyncio.gather(*(producer.send(b"", partition=at) for at in range(PARTITIONS)))
        load = SteadyLoad(
            producer, partitions=PARTITIONS, interval_s=1 / RECORDS_PER_S, record_bytes=RECORD_BYTES
        )
        async with load.running():
            yield load


async def _progress(client: Client) -> AsyncGenerator[TransferProgress]:
    """Yields the progress until the rebuild has ended. Raises ClusterFailed if it stalls."""
    done_bytes, advanced_at = 0, perf_counter()
    while True:
        seen = await client.admin.get_cluster()
        if seen.catch_ups.done_bytes != done_bytes:
            done_bytes, advanced_at = seen.catch_ups.done_bytes, perf_counter()
        if seen.HasField("catch_ups"):
            yield seen.catch_ups
        elif not seen.counts.under_replicated_partitions:
            return
        if perf_counter() - advanced_at > _STALL_S:
            raise ClusterFailed(f"the rebuild stands still: {seen.catch_ups}")
        await asyncio.sleep(_LOOK_S)


async def _watch(client: Client, seconds: float) -> _Part:
    """Follows the rebuild for `seconds`, or until it ends."""
    began, looks = perf_counter(), []
    async with contextlib.aclosing(_progress(client)) as progresses:
        async for progress in progresses:
            looks.append((perf_counter(), progress))
            if perf_counter() - began >= seconds:
                return _Part(began, perf_counter(), looks, is_complete=False)
    return _Part(began, perf_counter(), looks, is_complete=True)


def _latencies(samples: list[Sample], spans: dict[str, tuple[float, float]]) -> dict[str, Any]:
    figures = {}
    for name, (began, ended) in spans.items():
        within = (one for one in samples if began <= one.intended < ended)
        for figure, value in latencies_of(within).figures().items():
            figures[f"{name}_{figure}"] = value
        if name != "usual" and f"{name}_p99_ms" in figures:
            figures[f"{name}_ratio"] = round(figures[f"{name}_p99_ms"] / figures["usual_p99_ms"], 2)
    return figures
