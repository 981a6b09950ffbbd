"""console-cost: `produce` alone and while a console is open, in alternating turns.

The browser would run on another machine, so the scenario replays the requests of the overview,
the view that polls the most. A browser test checks that OVERVIEW_POLLS are what it sends.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from time import perf_counter

import aiohttp

from bench.latencies import Latencies
from bench.scenarios import produce
from bench.setup import Result, Setup
from quorumq import Client, Producer

IDLE_TOPICS = 50  # With a queue each, they fill the overview's statistics to their limit.
TURN_S = 2.0


@dataclass(frozen=True)
class Poll:
    """Describes a request that the console repeats. One without a body is a GET."""

    path: str
    body: Mapping[str, int] | None
    every_s: int


OVERVIEW_POLLS = (
    Poll("admin/GetStatistics", {"max_items": 50}, 2),
    Poll("admin/GetCluster", {}, 5),
    Poll("mirrors/ListMirrors", {}, 5),
    Poll("session", None, 5),
    Poll("security/WhoAmI", {}, 5),
    Poll("admin/ListOperations", {"page_size": 20}, 15),
    Poll("admin/ListEvents", {"all_namespaces": True, "only_losses": True, "page_size": 5}, 15),
    Poll("admin/GetStatisticsHistory", {"range_ms": 3_600_000, "end_ms": 0}, 60),
)


class ReplayedConsole:
    """Sends the overview's requests. Its clock runs only during `keep_open`."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._open_s = 0.0
        self._due_s = [0.0 for _ in OVERVIEW_POLLS]
        self.latencies = Latencies()
        self.requests = 0
        self.failures = 0

    async def keep_open(self, seconds: float) -> None:
        """Sends the requests that are due in the next `seconds`, each at its time."""
        began_s = self._open_s
        self._open_s += seconds
        async with asyncio.TaskGroup() as calls:
            for index, poll in enumerate(OVERVIEW_POLLS):
                while self._due_s[index] < self._open_s:
                    calls.create_task(self._call(poll, self._due_s[index] - began_s))
                    self._due_s[index] += poll.every_s

    async def _call(self, poll: Poll, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        began = perf_counter()
        method = "GET" if poll.body is None else "POST"
        path = f"/api/v1/{poll.path}"
        async with self._session.request(method, path, json=poll.body) as response:
            await response.read()
        self.latencies.add(perf_counter() - began)
        self.requests += 1
        self.failures += not response.ok


async def run(setup: Setup) -> Result:
    pairs = max(1, round(setup.seconds / TURN_S / 2))
    turn_s = setup.seconds / pairs / 2
    idle_topics = max(1, round(IDLE_TOPICS * setup.scale))
    rates: dict[bool, list[float]] = {False: [], True: []}
    async with setup.client() as client, _session(setup) as session:
        await _create_queues(setup, client, idle_topics)
        console = ReplayedConsole(session)
        async with produce.opened(setup, client, "bench-produce") as producer:
            await _rate(producer, setup.warmup_s)
            for pair in range(pairs):
                # Swapping the order in each pair cancels a steady drift of the machine.
                for is_open in (False, True) if pair % 2 else (True, False):
                    async with asyncio.TaskGroup() as tasks:
                        if is_open:
                            tasks.create_task(console.keep_open(turn_s))
                        rates[is_open].append(await _rate(producer, turn_s))
    ratios = [watched / alone for watched, alone in zip(rates[True], rates[False], strict=True)]
    figures = {
        "ratio": round(sum(rates[True]) / sum(rates[False]), 3),
        "ratio_standard_error": round(statistics.pstdev(ratios) / max(1, pairs - 1) ** 0.5, 3),
        "alone_records_per_s": round(statistics.mean(rates[False])),
        "console_records_per_s": round(statistics.mean(rates[True])),
        "console_requests": console.requests,
        **{f"console_{name}": value for name, value in console.latencies.figures().items()},
    }
    config = {"partitions": produce.PARTITIONS, "idle_topics": idle_topics, "pairs": pairs}
    return Result(setup.seconds, figures, config, console.failures)


def _session(setup: Setup) -> aiohttp.ClientSession:
    access = setup.cluster.root_access
    tls = ssl.create_default_context(cafile=access.ca_file) if access.ca_file else True
    return aiohttp.ClientSession(
        setup.cluster.http_urls[1],
        headers={"Authorization": f"Bearer {access.token}"} if access.token else {},
        connector=aiohttp.TCPConnector(ssl=tls),
    )


async def _create_queues(setup: Setup, client: Client, count: int) -> None:
    for number in range(count):
        topic = f"bench-idle-{number}"
        await client.admin.create_topic(topic, replication_factor=setup.replication_factor)
        await client.admin.create_subscription(topic, "workers", kind="queue")


async def _rate(producer: Producer, seconds: float) -> float:
    began = perf_counter()
    body = os.urandom(produce.RECORD_BYTES)
    count = await produce.send_for(producer, body, seconds, Latencies())
    return count / (perf_counter() - began)
