"""Clients work in forked children, and forking does not disturb the parent's client."""

from __future__ import annotations

import asyncio
import socket
import sys
from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.integration.programs import environment, run_program, stored_values

pytestmark = pytest.mark.longer

BLOCKING = """
    client = blocking.connect()
    client.send(topic, b"first")
    producer, named = client.producer(topic, linger_ms=60_000), client.producer(topic, name="n")
    consumer = client.consumer(topic, "q")
    with client, producer, named, consumer:
        (record,) = consumer.getmany()
        producer.send(b"buffered")
        if not os.fork():
            for call in (lambda: named.send(b""), consumer.getmany, record.ack, record.settled):
                try:
                    call()
                    sys.exit("an object of the parent was usable")
                except quorumq.errors.Closed as error:
                    assert "before a fork" in str(error)
            assert client.admin.list_topics() and not producer.closed
            producer.send(b"child")
            if not os.fork():
                client.send(topic, b"grandchild")
                sys.exit(0)
            sys.exit(os.wait()[1] != 0)
        assert os.wait()[1] == 0
        record.ack()
        record.settled()
        named.send(b"parent")
    if not os.fork():
        del client, producer, named, consumer, record
        gc.collect()
        blocking.connect().send(topic, b"after close")
        sys.exit(0)
    assert os.wait()[1] == 0 and gc.isenabled()
"""

POOL_IN_CONSUMER = """
    from concurrent.futures import ProcessPoolExecutor

    async def in_worker(value):
        for call in (client.admin.list_topics, consumer.getmany, lambda: client.send(topic, b"")):
            try:
                await call()
                raise AssertionError("an object of the parent was usable")
            except quorumq.errors.Closed as error:
                assert error.reason == "FORKED"
        await client.close()
        async with quorumq.connect() as own:
            await own.send("results", value)

    def work(value):
        asyncio.run(in_worker(value))

    async def main():
        global client, consumer
        async with quorumq.connect() as client, client.consumer(topic, "q") as consumer:
            for number in range(4):
                await client.send(topic, b"%d" % number)
                record = await anext(consumer)
                with ProcessPoolExecutor(2, fork) as pool:
                    await asyncio.wrap_future(pool.submit(work, record.value))
                record.ack()
                await record.settled()

    asyncio.run(main())
"""

WEB_APP = """
import quorumq.blocking

client = quorumq.blocking.connect()
client.admin.create_topic("visits", partitions=3)
producer = client.producer("visits", linger_ms=60_000)
producer.start()

def app(environ, start_response):
    client.send("visits", b"awaited")
    producer.send(b"buffered")
    start_response("200 OK", [])
    return []
"""


async def test_inherited_objects(cluster: LocalCluster, client: Client, topic: str) -> None:
    await client.admin.create_topic(topic, partitions=3)
    await client.admin.create_subscription(topic, "q", kind="queue")
    assert await run_program(cluster.servers, topic, BLOCKING) == ""
    expected = [b"after close", b"buffered", b"child", b"first", b"grandchild", b"parent"]
    assert await stored_values(client, topic) == expected


@pytest.mark.parametrize("first", ["", pytest.param("import grpc", marks=pytest.mark.longer)])
async def test_pools_in_a_consumer(
    cluster: LocalCluster, client: Client, topic: str, first: str
) -> None:
    await client.admin.create_topic(topic)
    await client.admin.create_topic("results")
    await client.admin.create_subscription(topic, "q", kind="queue")
    assert await run_program(cluster.servers, topic, POOL_IN_CONSUMER, first=first) == ""
    assert await stored_values(client, "results") == [b"%d" % number for number in range(4)]


async def test_a_child_survives_a_killed_leader(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic)
    await client.admin.create_subscription(topic, "q", kind="queue")
    leader = (await client.admin.metadata(topic)).topics[0].partitions[0].leader.node_id
    source = """
        def work():
            with client.producer(topic) as producer, client.consumer(topic, "q") as consumer:
                for number in range(20):
                    value = bytes([number]) * 500_000
                    producer.send(value)
                    (record,) = consumer.getmany()
                    assert record.value == value
                    record.ack()
        with blocking.connect() as client, fork.Pool(1) as pool:
            pool.apply(work)
    """

    async def kill_leader() -> None:
        async with client.reader(topic) as reader:
            await anext(reader)
        cluster.kill(leader)

    await asyncio.gather(run_program(cluster.servers, topic, source), kill_leader())
    assert [value[0] for value in await stored_values(client, topic)] == list(range(20))


async def test_the_first_send_of_a_child_keeps_its_timeout_during_an_outage(topic: str) -> None:
    async with LocalCluster(1) as cluster:
        source = f"""
            client = blocking.connect()
            client.admin.create_topic(topic)
            os.kill({cluster.nodes[1].pid}, signal.SIGSTOP)
            if not os.fork():
                try:
                    client.send(topic, b"late", timeout_ms=500)
                except quorumq.errors.DeliveryTimeout:
                    sys.exit(0)
                sys.exit("a stopped node has confirmed a record")
            status = os.wait()[1]
            os.kill({cluster.nodes[1].pid}, signal.SIGCONT)
            assert status == 0
        """
        assert await run_program(cluster.servers, topic, source, first="import signal") == ""


async def test_gunicorn_with_preload(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(WEB_APP)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address, descriptor = listener.getsockname(), listener.fileno()
        options = ["--preload", "--workers=3", "--max-requests=3", "--no-control-socket"]
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", f"--bind=fd://{descriptor}", *options, "web:app"),
            cwd=tmp_path,
            env=environment(cluster.servers),
            pass_fds=[descriptor],
        )
    try:
        for _ in range(20):
            reader, writer = await asyncio.open_connection(*address)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            assert b"200 OK" in await reader.read()
            writer.close()
    finally:
        server.terminate()
        await server.wait()
    assert await stored_values(client, "visits") == [b"awaited"] * 20 + [b"buffered"] * 20


async def test_an_unsafe_fork_names_the_remedy(cluster: LocalCluster, topic: str) -> None:
    endpoint = cluster.servers.split(",")[0]
    first = f"import grpc; other_library = grpc.insecure_channel({endpoint!r})"
    source = """
        client = blocking.connect()
        os.kill(os.fork() or os.getpid(), 9)
        os._exit(0)
    """
    errors = await run_program(cluster.servers, topic, source, first=first)
    assert "Start the program with GRPC_ENABLE_FORK_SUPPORT=0" in errors
