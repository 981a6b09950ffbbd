"""Clients survive exits, stalls, outages, proxies, and addresses that change or are reused."""

import asyncio
import signal
import socket
from contextlib import AsyncExitStack

import pytest

from clients.conformance.driver import running_adapter
from cluster.addresses import port_of
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.namespaces import python_in_namespace
from tests.integration.proxies import SlowProxy
from tests.languages.steps import (
    Library,
    fails,
    in_parallel,
    numbered,
    numbers,
    poll,
    read,
    receive,
    settle,
    store,
    until_drained,
    until_queue_has,
)

MIB = 1 << 20


async def own_libraries(stack, languages, servers, **options):
    """Returns libraries whose adapters end with the stack."""
    adapters = [
        await stack.enter_async_context(running_adapter(one, **options)) for one in languages
    ]
    return [Library(adapter, servers, adapter.language) for adapter in adapters]


async def test_every_call_names_its_cluster(intercepted, interceptor):
    await intercepted.connect()
    interceptor.metadata.clear()
    await intercepted.create_topic()
    await intercepted.subscribe()
    await intercepted.produce(numbered(1))
    await intercepted.read_all()
    await receive(await intercepted.consumer())
    assert {"CreateTopic", "ProduceStream", "Read", "Consume"} <= dict(interceptor.metadata).keys()
    unnamed = {name for name, sent in interceptor.metadata if "quorumq-cluster-id" not in sent}
    assert unnamed <= {"GetMetadata"}  # Its response names the cluster.


async def test_records_wait_while_another_cluster_has_the_address(library_of, languages):
    async with LocalCluster(1) as ours:
        libraries = [await library_of(language, ours.servers) for language in languages]
        producers = {}

        async def begin(library):
            await library.create_topic()
            producers[library] = await library.open("producer")
            await store(producers[library], numbered(1))

        async def meet_other_cluster(library):
            await other.admin.create_topic(library.topic)
            await producers[library].call("send", records=numbered(1, first=1), wait=False)
            await library.until_logged(ours.servers, "cluster")
            with fails("Unavailable", outcome_known=True):
                await library.admin("delete_topic", timeout_ms=1_000)
            assert [record async for record in other.reader(library.topic, follow=False)] == []

        async def end(library):
            await producers[library].call("flush")
            assert numbers(await library.read_all()) == [0, 1]

        await in_parallel(libraries, begin)
        await ours.stop_node(1)
        async with (
            LocalCluster(1, settings={"listen": ours.servers}),
            connect(ours.servers) as other,
        ):
            await in_parallel(libraries, meet_other_cluster)
        await ours.restart(1)
        await in_parallel(libraries, end)


async def test_buffered_records_are_stored_or_reported_at_exit(languages, cluster, observer):
    async def scenario(library):
        await library.create_topic()
        producer = await library.open("producer", linger_ms=60_000)
        await producer.call("send", records=numbered(7), wait=False)
        library.adapter.send("exit")
        assert await library.adapter.process.wait() == 0
        if [record async for record in observer.reader(library.topic, follow=False)] == []:
            await library.until_logged("7 record(s)", library.topic, "may be lost")
        else:
            assert (await observer.admin.list_offsets(library.topic, {0: "latest"}))[0].offset == 7

    async with AsyncExitStack() as stack:
        await in_parallel(await own_libraries(stack, languages, cluster.servers), scenario)


async def test_a_stalled_process_reports_its_lost_session_and_recovers(libraries, observer):
    async def scenario(library):
        await library.create_topic()
        await library.subscribe(retry_delay_ms=1)
        await library.produce(numbered(1))
        consumer = await library.consumer(session_timeout_ms=5_000)
        await receive(consumer)
        library.adapter.process.send_signal(signal.SIGSTOP)
        try:
            await until_queue_has(observer, library.topic, leased_records=0)
        finally:
            library.adapter.process.send_signal(signal.SIGCONT)
        await library.until_logged("session", "Likely cause")
        again = await receive(consumer)
        assert again["delivery_count"] > 1
        await settle(consumer, again)

    await in_parallel(libraries, scenario)


async def test_clients_leave_a_node_that_goes_silent(libraries, cluster, observer):
    """Every node is paused in turn, so each stream meets the fault whichever node it chose."""
    opened, held = {}, {}

    async def begin(library):
        await library.connect(servers=cluster.nodes[1].client_endpoint)
        await library.create_topic(3)
        await library.subscribe()
        # An adaptive window would release buffered records while the first one is held.
        consumer = await library.consumer(session_timeout_ms=12_000, window_records=10)
        opened[library] = await library.open("producer"), consumer
        await store(opened[library][0], numbered(1, first=-1))
        held[library] = await receive(consumer)

    async def work(library):
        producer, consumer = opened[library]
        records = [{"value": b"%d" % number, "partition": number} for number in range(3)]
        await store(producer, records)
        for _ in records:
            await settle(consumer, record := await receive(consumer))
            assert record["delivery_count"] == 1

    async def end(library):
        await settle(opened[library][1], held[library])
        await until_drained(observer, library.topic)
        assert sorted(numbers(await library.read_all())) == [-1, 0, 0, 0, 1, 1, 1, 2, 2, 2]

    await in_parallel(libraries, begin)
    for node_id in cluster.nodes:
        cluster.pause(node_id)
        await in_parallel(libraries, work)
        cluster.resume(node_id)
        await cluster.wait_ready()
    await in_parallel(libraries, end)


async def test_a_new_client_passes_over_a_paused_node(libraries, cluster, observer):
    async def scenario(library):
        reader = await library.open("reader", topic="events")
        assert numbers(await read(reader, 1)) == [7]

    await observer.admin.create_topic("events", partitions=3)
    await observer.send("events", b"7")
    cluster.pause(1)
    await in_parallel(libraries, scenario)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)  # Tracing allocations slows the Python adapter, more so on a busy CPU.
async def test_an_outage_fills_the_buffer_and_loses_nothing(languages):
    """The records are tiny, because their bookkeeping is what a library may forget to count."""
    buffer_bytes, producers, accepted = 8 * MIB, {}, {}

    async def begin(library):
        await library.create_topic(4)
        # The outage lasts until the slowest library has filled its buffer.
        options = {"buffer_bytes_max": buffer_bytes, "delivery_timeout_ms": 300_000}
        producers[library] = await library.open("producer", **options)
        await producers[library].call("bench.produce", records=20_000, value_bytes=8)

    async def fill(library):
        before = (await library.adapter.call("bench.memory"))["bytes"]
        accepted[library] = (await producers[library].call("bench.fill", value_bytes=8))["records"]
        with fails("ResourceExhausted", "BUFFER_FULL", retriable=True, outcome_known=True):
            await producers[library].call("try_send", record={"value": bytes(8)})
        grown = (await library.adapter.call("bench.memory"))["bytes"] - before
        assert grown < buffer_bytes + 4 * MIB  # Reconnecting and compiling take memory too.

    async def end(library):
        await store(producers[library], numbered(1))
        await producers[library].call("flush")
        partitions = (await library.admin("describe_topic"))["partitions"]
        stored = sum(int(partition.get("latestOffset", 0)) for partition in partitions)
        assert stored == 20_000 + accepted[library] + 1

    async with LocalCluster(1) as cluster, AsyncExitStack() as stack:
        libraries = await own_libraries(stack, languages, cluster.servers)
        await in_parallel(libraries, begin)
        cluster.kill(1)
        await in_parallel(libraries, fill)
        await cluster.restart(1)
        await in_parallel(libraries, end)


@pytest.mark.exhaustive
async def test_a_consumer_reports_that_no_partition_has_a_leader(languages):
    async def begin(library):
        await library.create_topic(2)
        await library.subscribe()
        consumers[library] = await library.consumer()

    async def wait(library):
        with fails("Unavailable", "NO_LEADER", retriable=True):
            await poll(consumers[library], 55_000)

    consumers = {}
    async with LocalCluster(3) as cluster, AsyncExitStack() as stack:
        libraries = await own_libraries(stack, languages, cluster.servers)
        await in_parallel(libraries, begin)
        cluster.kill(1)
        cluster.kill(2)
        await in_parallel(libraries, wait)


async def test_proxy_variables_do_not_apply_to_loopback(languages, cluster):
    async def scenario(library):
        for host in ("127.0.0.1", "localhost"):
            await library.connect(servers=f"{host}:{port_of(cluster.nodes[1].client_endpoint)}")
            await library.create_topic()

    with socket.create_server(("127.0.0.1", 0)) as proxy:
        port = proxy.getsockname()[1]
        names = ("http_proxy", "https_proxy", "grpc_proxy", "HTTP_PROXY", "HTTPS_PROXY")
        environment = {
            **dict.fromkeys(names, f"http://127.0.0.1:{port}"),
            **dict.fromkeys(("no_proxy", "NO_PROXY", "no_grpc_proxy"), ""),
        }
        async with AsyncExitStack() as stack:
            libraries = await own_libraries(
                stack, languages, cluster.servers, environment=environment
            )
            await in_parallel(libraries, scenario)


async def test_a_slow_handshake_connects(libraries, cluster):
    async def scenario(library):
        await library.connect(servers=proxy.endpoint)
        await library.create_topic()

    async with SlowProxy(cluster.nodes[1].client_endpoint) as proxy:
        await in_parallel(libraries, scenario)


@pytest.mark.exhaustive
async def test_a_client_follows_a_name_to_its_new_address(languages, tmp_path):
    program = ("-m", "tests.languages.moving_node", str(tmp_path), *languages)
    ended = await asyncio.to_thread(python_in_namespace, *program)
    assert set(ended.stdout.splitlines()) == {f"{one} 1" for one in languages}, ended.stderr
