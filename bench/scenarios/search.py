"""Finds one order among 100,000 of 1 KB, with `quorumq read --filter` and `kcat | jq` in turn."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import shlex
import shutil
import sys
from statistics import median
from time import perf_counter
from typing import NamedTuple

from bench.cluster import ClusterFailed
from bench.compare.listener_nodes import ListenerNodes
from bench.setup import Result, Setup
from quorumq import Client

TOPIC = "bench-search"
PARTITIONS = 6
RECORDS = 100_000
_ROUNDS_MIN = 3


class _Cost(NamedTuple):
    wall_s: float
    cpu_s: float  # of the command's processes, without the nodes


async def run(setup: Setup) -> Result:
    if not (shutil.which("kcat") and shutil.which("jq")):
        raise ClusterFailed("this scenario needs kcat and jq")
    records = round(RECORDS * setup.scale)
    wanted = records // 2
    async with setup.client() as client:
        await client.admin.create_topic(
            TOPIC, partitions=PARTITIONS, replication_factor=setup.replication_factor
        )
        await _store_orders(client, records)
    quorumq = f"{shlex.quote(sys.executable)} -m node --server {setup.cluster.servers}"
    # By default, kcat waits half a second to learn that a partition has ended.
    kcat = f"kcat -b {ListenerNodes(setup.cluster).bootstrap} -X fetch.wait.max.ms=10"
    commands = {
        "read": f"{quorumq} read {TOPIC} --value --filter 'body.customer.id == {wanted}'",
        "kcat_jq": f"{kcat} -C -q -e -t {TOPIC} | jq -c 'select(.customer.id == {wanted})'",
    }
    for command in commands.values():  # a warm-up
        await _search(command, wanted)
    costs: dict[str, list[_Cost]] = {name: [] for name in commands}
    rounds = 0
    began = perf_counter()
    async with setup.measured() as usage:
        while rounds < _ROUNDS_MIN or perf_counter() - began < setup.seconds:
            for name in reversed(commands) if rounds % 2 else commands:
                costs[name].append(await _search(commands[name], wanted))
            rounds += 1
    figures = {}
    for name, runs in costs.items():
        figures[f"{name}_s"] = round(median(one.wall_s for one in runs), 2)
        figures[f"{name}_cpu_s"] = round(median(one.cpu_s for one in runs), 2)
    pairs = zip(costs["read"], costs["kcat_jq"], strict=True)
    figures["speed_ratio"] = round(median(peer.wall_s / own.wall_s for own, peer in pairs), 2)
    return Result(perf_counter() - began, figures | usage, {"records": records, "rounds": rounds})


async def _store_orders(client: Client, records: int) -> None:
    async with client.producer(TOPIC) as producer:
        for number in range(records):
            producer.send(_order(number))
            await producer.ready()


def _order(number: int) -> bytes:
    """Returns about 1 KB of JSON."""
    items = [
        {"sku": os.urandom(8).hex(), "name": os.urandom(24).hex(), "count": count, "price": 9.99}
        for count in range(8)
    ]
    customer = {"id": number, "email": f"customer-{number}@example.com"}
    return json.dumps({"id": os.urandom(16).hex(), "customer": customer, "items": items}).encode()


async def _search(command: str, wanted: int) -> _Cost:
    """Raises ClusterFailed unless the command prints exactly the wanted order."""
    pipe = asyncio.subprocess.PIPE
    wall_s = perf_counter()
    cpu_s = _children_cpu_s()
    process = await asyncio.create_subprocess_shell(command, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    cost = _Cost(perf_counter() - wall_s, _children_cpu_s() - cpu_s)
    found = [json.loads(line)["customer"]["id"] for line in output.splitlines()]
    if found != [wanted]:
        raise ClusterFailed(f"`{command}` has found {found}: {errors.decode()}")
    return cost


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
