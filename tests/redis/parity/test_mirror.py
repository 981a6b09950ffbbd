"""Moves the streams of a real Redis into a cluster, and compares all that clients can see."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random
from time import monotonic

import pytest
import pytest_asyncio
import redis
from redis.asyncio import Redis
from redis.exceptions import ConnectionError, ResponseError

import quorumq
from bench.compare.redis_server import redis_server
from node.base.tls.directory import TlsDirectory
from node.local_node import free_ports
from node.protocols.sources.redis.link import Link
from quorumq.v1 import mirrors_pb2 as pb
from tests.operations.programs import CACHE
from tests.redis.stream_states import assert_same_streams, stream_states
from tests.simulation.mirrors.harness import two_sites

pytestmark = pytest.mark.timeout(400)

KEYS = [b"orders", b"app:events", b"\xff\0binary", b"capped", b"orders#1"]
GROUPS, CONSUMERS = [b"billing", b"audit \xfe"], [b"ann", b"bob", b"cat"]
# The rights that the manual grants.
RIGHTS = "+info +time +select +scan +type +pexpiretime +xinfo +xrange +xrevrange +xread +xpending"


@asynccontextmanager
async def caller(address, database):
    host, port = address.split(":")
    async with Redis(host=host, port=int(port), db=database, protocol=2, retry=None) as client:
        client.response_callbacks.clear()
        yield client.execute_command


async def until(client, name, condition, within_s=60):
    deadline = monotonic() + within_s
    while not condition(status := await client.mirrors.get_mirror(name)):
        assert monotonic() < deadline, status
        await asyncio.sleep(0.25)
    return status


def is_current(status):
    return not (status.lag_ms or status.is_copying or status.problems)


async def promote(client, name):
    await client.mirrors.promote_mirror(name)
    await until(client, name, lambda one: one.state == pb.MIRROR_STATE_PROMOTED)


class Traffic:
    """Sends random commands, some of which Redis refuses. `done` counts the others."""

    def __init__(self, call, seed=1):
        self.done = Counter()
        self.is_wanted = True  # A cancellation can get lost in the `wait_for` that redis-py uses.
        self._call, self._random, self._stepped = call, Random(seed), asyncio.Event()

    async def run(self):
        while self.is_wanted:
            with suppress(ConnectionError):
                await self.step()
            self._stepped.set()
            await asyncio.sleep(0.02)

    async def continues(self, count=40):
        for _ in range(count):
            self._stepped.clear()
            await self._stepped.wait()

    async def step(self):
        random = self._random
        key, group, consumer = map(random.choice, (KEYS, GROUPS, CONSUMERS))
        with suppress(ResponseError):
            await self._call(*(command := await self._draw(key, group, consumer)))
            self.done[command[0]] += 1

    async def _draw(self, key, group, consumer):
        random = self._random
        if (share := random.random()) < 0.5:
            trim = ("MAXLEN", 20) if key == b"capped" else ()
            value = random.choice([b"text", b'"\\\n', random.randbytes(200)])
            return "XADD", key, *trim, "*", random.choice(["value", "key", "n"]), value, "m", share
        if share < 0.7:
            start = random.choice(">>>0")
            return "XREADGROUP", "GROUP", group, consumer, "COUNT", 4, "STREAMS", key, start
        if share < 0.73:
            return "XGROUP", "CREATE", key, group, random.choice("0$")
        rows = await self._call("XPENDING", key, group, "-", "+", 500)
        some = random.choice(rows)[0] if rows else "1-1"
        if share < 0.99:
            return random.choice(
                [
                    *[("XACK", key, group, some)] * 4,
                    ("XDEL", key, some),
                    ("XACKDEL", key, group, "IDS", 1, some),
                    ("XNACK", key, group, "FAIL", "IDS", 1, some),
                    ("XCLAIM", key, group, consumer, 0, some, "IDLE", 60_000),
                    ("XAUTOCLAIM", key, group, consumer, 0, some, "COUNT", 2, "JUSTID"),
                    ("PEXPIRE", key, 3_600_000),
                    ("PERSIST", key),
                ]
            )
        return random.choice(
            [
                ("XGROUP", "DELCONSUMER", key, group, consumer),
                ("XGROUP", "SETID", key, group, some),
                ("XGROUP", "DESTROY", key, group),
                ("XTRIM", key, "MINID", some),
            ]
        )


async def fill_backlog(call):
    """Its pending list has several pages, of which some have lost their entries."""
    script = "for n = 1, 2500 do redis.call('XADD', KEYS[1], n .. '-0', 'n', n) end"
    await call("EVAL", script, 1, "backlog")
    await call("XGROUP", "CREATE", "backlog", "slow", 0)
    await call("XREADGROUP", "GROUP", "slow", "ann", "COUNT", 2_000, "STREAMS", "backlog", ">")
    await call("XTRIM", "backlog", "MINID", 1_100)
    await call("XDEL", "backlog", *range(1_300, 2_501, 3))


async def assert_same_deliveries(copy, source, states):
    for key, state in states.items():
        for name in (group[b"name"] for group in state[b"groups"]):
            for command in (
                ("XAUTOCLAIM", key, name, "new", 0, 0, "COUNT", 200),
                ("XREADGROUP", "GROUP", name, "new", "COUNT", 50, "STREAMS", key, ">"),
            ):
                assert await copy(*command) == await source(*command), command


@pytest_asyncio.fixture(loop_scope="session")
async def blocking_source(tmp_path):
    (port,) = free_ports(1)
    async with redis_server(CACHE, tmp_path, port):
        with redis.Redis(host="127.0.0.1", port=port, protocol=2) as client:
            client.response_callbacks.clear()
            yield client


@pytest.mark.parametrize("seed", [1, 2])
def test_writes_between_any_two_reads_of_the_mirror(blocking_source, monkeypatch, seed) -> None:
    """The cluster is simulated, so that the source can change within every pipeline."""
    random, traffic_share = Random(seed), 0.5

    async def source(*command):
        return blocking_source.execute_command(*command)

    async def ask(_link, *commands):
        await asyncio.sleep(0.001)
        replies = []
        for command in commands:
            while random.random() < traffic_share:
                await traffic.step()
            try:
                replies.append(await source(*command))
            except ResponseError as error:
                replies.append(error)
        return replies

    async def scenario(_, standby):
        nonlocal traffic_share
        await fill_backlog(source)
        await standby.mirror(source="redis://127.0.0.1")
        await standby.until(lambda one: traffic.done.total() > 1_000)
        await source("XDEL", "backlog", *range(1_101, 2_501, 2))
        await source("XACK", "backlog", "slow", *range(500, 1_800))
        status, traffic_share = await standby.status(), 0
        assert not status.problems
        assert not status.set_aside_topics, status
        assert not (await standby.promote()).set_aside_topics
        copy = standby.cluster.connect().call
        assert_same_streams(await stream_states(copy), originals := await stream_states(source))
        await assert_same_deliveries(copy, source, originals)

    traffic = Traffic(source, seed)
    monkeypatch.setattr(Link, "ask", ask)
    two_sites.run(scenario, nodes=1, seed=seed)


async def test_streams_move_under_traffic_and_kills(cluster, addresses, tmp_path) -> None:
    (port,) = free_ports(1)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        # With `everysec`, Redis may reply before it writes, and would lose entries in the kill.
        durable = CACHE, tmp_path, port, "--appendonly", "yes", "--appendfsync", "no"
        server = await enter(redis_server(*durable))
        source = await enter(caller(f"127.0.0.1:{port}", 3))
        client = await enter(await quorumq.connect(cluster.servers))
        await fill_backlog(source)
        traffic = Traffic(source)
        for _ in range(600):
            await traffic.step()
        stack.callback((writing := asyncio.create_task(traffic.run())).cancel)
        address = f"redis://127.0.0.1:{port}/3"
        await client.mirrors.create_mirror("move", address)
        for node_id in cluster.nodes:  # One of them runs the driver.
            await traffic.continues()
            cluster.kill(node_id)
            await traffic.continues()
            await cluster.restart(node_id)
        server.process.kill()
        await until(client, "move", lambda one: "unavailable" in str(one.problems) and one.lag_ms)
        await enter(redis_server(*durable))
        await until(client, "move", lambda one: not (one.problems or one.is_copying))
        await source("XDEL", "backlog", *range(1_101, 2_501, 2))
        await source("XACK", "backlog", "slow", *range(500, 1_800))
        await traffic.continues()
        await client.mirrors.promote_mirror("move")
        status = await until(client, "move", lambda one: "still changes" in str(one.problems))
        assert status.state == pb.MIRROR_STATE_DRAINING
        assert not status.set_aside_topics, str(status)
        traffic.is_wanted = False
        await writing
        await promote(client, "move")
        copy = await enter(caller(addresses[0], 3))
        assert_same_streams(await stream_states(copy), originals := await stream_states(source))
        assert len(originals) == len(KEYS) + 1
        assert {"XDEL", "XNACK", "XCLAIM", "XACKDEL", "XGROUP"} <= set(traffic.done)
        await assert_same_deliveries(copy, source, originals)


async def test_a_login_over_tls_and_what_cannot_be_copied(cluster, addresses, tmp_path) -> None:
    port, tls_port = free_ports(2)
    (tls := TlsDirectory(tmp_path / "tls")).initialize({1: ["127.0.0.1"]})
    certificate, key = map(str, tls.node_files(1))
    options = "--tls-port", str(tls_port), "--tls-auth-clients", "no"
    options += "--tls-cert-file", certificate, "--tls-key-file", key
    async with (
        redis_server(CACHE, tmp_path, port, *options),
        caller(f"127.0.0.1:{port}", 0) as source,
        caller(addresses[0], 4) as copy,
        await quorumq.connect(cluster.servers) as client,
    ):
        await source("ACL", "SETUSER", "mirror", "on", ">sesame", "~*", *RIGHTS.split())
        await source("SET", "cache", 1)
        for name, size in ("small", 1), ("large", 1), ("large", 2 << 20), ("large", 1):
            await source("XADD", name, "*", "value", bytes(size))
        await source("XGROUP", "CREATE", "small", "g", 0)
        await source("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "small", ">")
        login = {"user": "mirror", "tls": True, "ca_pem": tls.ca_file.read_text()}

        def create(password="sesame", **fields):
            address = f"redis://127.0.0.1:{tls_port}"
            fields.setdefault("options", {"record_bytes_max": str(1 << 20)})
            fields |= {"password": password, "target_namespace": "db4", **login}
            return client.mirrors.create_mirror("secure", address, **fields)

        with pytest.raises(quorumq.QuorumqError, match="invalid username-password") as refused:
            await create("mistaken")
        assert "mistaken" not in str(refused.value)
        plan = {one.name: one.obstacle for one in (await create(dry_run=True)).plan}
        assert plan.keys() == {"cache", "large", "small", "small g"}
        assert [name for name in plan if plan[name]] == ["cache", "large"]
        larger = await create(dry_run=True, options={})
        assert [one.name for one in larger.plan if one.obstacle] == ["cache"]
        await create()
        status = await until(client, "secure", lambda one: one.problems and one.lag_records == 2)
        assert (status.problems[0].subject, status.problems[0].message) == ("large", plan["large"])
        await source("XDEL", "large", plan["large"].split()[1])
        await until(client, "secure", is_current)
        await promote(client, "secure")
        assert_same_streams(await stream_states(copy), await stream_states(source))


async def test_redis_cluster_is_refused(cluster, tmp_path) -> None:
    port, bus_port = free_ports(2)
    options = "--cluster-enabled", "yes", "--cluster-port", str(bus_port)
    async with (
        redis_server(CACHE, tmp_path, port, *options),
        await quorumq.connect(cluster.servers) as client,
    ):
        with pytest.raises(quorumq.QuorumqError, match="Redis Cluster is not supported"):
            await client.mirrors.create_mirror("sharded", f"redis://127.0.0.1:{port}")
