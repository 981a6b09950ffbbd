"""Runs clients/examples/shop on three nodes with TLS, while nodes and programs fail."""

import asyncio
import json
import os
import signal
import sys
from contextlib import AsyncExitStack, suppress
from itertools import count

import aiohttp
import pytest

from clients.conformance.driver import LANGUAGES
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from tests.integration.watching import in_sync, until_none
from tests.languages.quick_start import JVM_TERMINATED, succeeds
from tests.languages.runners import stored
from tests.languages.steps import background
from tests.tidy.source import ROOT

SHOP = ROOT / "clients/examples/shop"
PROGRAMS = ("front", "pricing", "payments", "shipping")
CUSTOMERS = 4
ORDERS_PER_STEP = 20
TEAPOT_CENTS = 1250

pytestmark = [pytest.mark.language(language) for language in LANGUAGES]


class Shop:
    """The programs, each with its own token, and the orders that the front has accepted."""

    def __init__(self, cluster, folder, http):
        self.cluster = cluster
        self.folder = folder
        self.http = http
        self.ports = dict(zip(PROGRAMS, free_ports(len(PROGRAMS)), strict=True))
        self.processes = {}
        self.accepted = {}  # the price by order id
        self.is_open = True
        self._numbers = count(1)

    async def start(self, program):
        environment = {
            "QUORUMQ_SERVERS": self.cluster.servers,
            "QUORUMQ_CA_FILE": str(self.cluster.tls.ca_file),
            "QUORUMQ_TOKEN_FILE": str(self.folder / f"{program}.token"),
            "PORT": str(self.ports[program]),
        }
        with (self.folder / f"{program}.log").open("ab") as log:
            self.processes[program] = await asyncio.create_subprocess_exec(
                SHOP / program / "build/run", env=os.environ | environment, stdout=log, stderr=log
            )

    async def kill(self, program):
        with suppress(ProcessLookupError):
            self.processes[program].kill()
        await self.processes[program].wait()

    async def close(self):
        for program in self.processes:
            await self.kill(program)
            print(f"--- {program}", (self.folder / f"{program}.log").read_text()[-3000:], sep="\n")

    async def call(self, program, path, body=None):
        """Returns the HTTP status, or None without a response."""
        url = f"http://127.0.0.1:{self.ports[program]}{path}"
        with suppress(aiohttp.ClientConnectionError):
            async with self.http.request("POST" if body else "GET", url, json=body) as response:
                return response.status
        return None

    async def until_ready(self):
        async def unready():
            probes = self.call("front", "/ready"), self.call("shipping", "/actuator/health")
            statuses = await asyncio.gather(*probes)
            return statuses != [200, 200] and statuses

        await until_none(unready, within_s=90)

    async def place_orders(self):
        """Repeats an order until it is accepted, as the README tells a caller to."""
        while self.is_open:
            number = next(self._numbers)
            order = {"id": f"o-{number}", "item": "teapot", "quantity": number}
            while (status := await self.call("front", "/orders", order)) != 202:
                assert status == 503
            self.accepted[order["id"]] = number * TEAPOT_CENTS

    async def until_more_are_shipped(self, observer):
        await stored(observer, "shipments", len(self.accepted) + ORDERS_PER_STEP)


async def define(cluster, root, folder):
    command = [sys.executable, "-m", "node", "definitions", "apply", "--yes", "broker.yaml"]
    await succeeds(command, SHOP, QUORUMQ_SERVERS=cluster.servers, **cluster.client_environment)
    for program in PROGRAMS:
        token = await root.security.create_token(program)
        (folder / f"{program}.token").write_text(token.secret)


async def fail_in_turn(shop, cluster, root):
    await shop.until_more_are_shipped(root)
    victim = (await root.admin.describe_topic("orders")).partitions[0].leader.node_id
    cluster.kill(victim)
    await shop.until_more_are_shipped(root)
    await cluster.restart(victim)
    for node_id in cluster.nodes:
        await in_sync(root, "orders")
        assert await cluster.stop_node(node_id) == 0
        await cluster.restart(node_id)
        await shop.until_more_are_shipped(root)
    shop.processes["payments"].send_signal(signal.SIGTERM)
    assert await shop.processes["payments"].wait() == 0
    await shop.start("payments")
    await shop.until_more_are_shipped(root)


@pytest.mark.timeout(400)
async def test_each_order_is_paid_and_shipped_once(tmp_path):
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(LocalCluster(3, secure=True))
        root = await enter(connect(cluster.servers, **cluster.client_options))
        await define(cluster, root, tmp_path)
        shop = Shop(cluster, tmp_path, await enter(aiohttp.ClientSession()))
        stack.push_async_callback(shop.close)
        for program in PROGRAMS:
            await shop.start(program)
        await shop.until_ready()
        for refused in ({"id": "x", "item": "yacht", "quantity": 1}, {"id": "y"}):
            assert await shop.call("front", "/orders", refused) == 400

        customers = asyncio.gather(*(shop.place_orders() for _ in range(CUSTOMERS)))
        async with background(customers):
            await fail_in_turn(shop, cluster, root)
            shop.is_open = False
            await customers
        again = {"id": "o-1", "item": "teapot", "quantity": 1}
        assert await shop.call("front", "/orders", again) == 202
        await stored(root, "shipments", len(shop.accepted))
        await shop.until_ready()
        for program, process in shop.processes.items():
            process.terminate()
            assert await process.wait() in (0, JVM_TERMINATED), program

        payments = [json.loads(one.value) for one in await stored(root, "payments")]
        shipments = [json.loads(one.value) for one in await stored(root, "shipments")]
    assert sorted((one["order"], one["cents"]) for one in payments) == sorted(shop.accepted.items())
    assert sorted(one["order"] for one in shipments) == sorted(shop.accepted)
