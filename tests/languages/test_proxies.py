"""Failures that no node reports: error pages, resets, closed connections and body limits."""

import asyncio
import re

import pytest
import pytest_asyncio
from grpc import StatusCode
from h2.errors import ErrorCodes

from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from tests.languages.faulty_proxy import CLOSED_CONNECTION, faulty_proxy
from tests.languages.steps import (
    Library,
    assert_error,
    fails,
    in_parallel,
    numbered,
    numbers,
    read,
    receive,
    send,
    settle,
    store,
)
from tests.operations.nginx import serving
from tests.tidy.source import ROOT

# The class, the reason and `outcome_known` of a unary call's error, and the faults that cause it.
# REFUSED_STREAM is absent because gRPC for Go repeats such a call itself, which HTTP/2 allows.
FAILURES = {
    ("Unauthenticated", "UNAUTHENTICATED", True): [401, StatusCode.UNAUTHENTICATED],
    ("PermissionDenied", "PERMISSION_DENIED", True): [403, StatusCode.PERMISSION_DENIED],
    ("FeatureNotEnabled", "FEATURE_NOT_ENABLED", True): [404, StatusCode.UNIMPLEMENTED],
    ("InvalidRequest", "REQUEST_TOO_LARGE", True): [413],
    ("InvalidRequest", "BAD_REQUEST", True): [StatusCode.INVALID_ARGUMENT],
    ("NotFound", "NOT_FOUND", True): [StatusCode.NOT_FOUND],
    ("AlreadyExists", "ALREADY_EXISTS", True): [StatusCode.ALREADY_EXISTS],
    ("FailedPrecondition", "FAILED_PRECONDITION", True): [StatusCode.FAILED_PRECONDITION],
    ("OutcomeUnknown", "TIMEOUT", False): [StatusCode.DEADLINE_EXCEEDED],
    ("OutcomeUnknown", "CONNECTION_LOST", False): [
        *(400, 429, 500, 502, 503, 504),
        *(StatusCode.CANCELLED, StatusCode.UNKNOWN, StatusCode.RESOURCE_EXHAUSTED),
        *(StatusCode.ABORTED, StatusCode.OUT_OF_RANGE, StatusCode.INTERNAL),
        *(StatusCode.UNAVAILABLE, StatusCode.DATA_LOSS),
        *(ErrorCodes.NO_ERROR, ErrorCodes.INTERNAL_ERROR, ErrorCodes.CANCEL),
        *(ErrorCodes.ENHANCE_YOUR_CALM, CLOSED_CONNECTION),
    ],
}
LARGE_TOPIC = {"record_bytes_max": 4 << 20, "batch_bytes_max": 4 << 20}
HOST = "mq.example.com"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def hidden_node():
    """Yields a node's advertised address, where a test runs its proxy, and its real one."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with LocalCluster(1, settings={"advertise": address}) as cluster:
        yield address, cluster.servers


@pytest_asyncio.fixture(loop_scope="session")
async def libraries(library_of, transports, hidden_node):
    return [await library_of(transport, hidden_node[0]) for transport in transports]


def padded(count, size, **fields):
    return [
        {**record, "value": record["value"].ljust(size)} for record in numbered(count, **fields)
    ]


async def commit(library, records):
    transaction = await library.client.open("transaction")
    await transaction.call("send", topic=library.topic, records=records)
    await transaction.call("commit")


async def test_all_libraries_classify_failures_alike(libraries, hidden_node):
    async def unary_calls(library, fault, kind, reason, outcome_known):
        """Only a call whose outcome is unknown is repeated, and only if that is safe."""
        proxy.fail_next(library.language, "Purge", fault)
        with fails(kind, reason, retriable=False, outcome_known=outcome_known):
            await library.admin("purge", subscription="workers")
        proxy.fail_next(library.language, "Transact", fault)
        if outcome_known:
            with fails("TransactionAborted", abort_reason=reason, retriable=False):
                await commit(library, numbered(1, first=-1))
        else:
            await commit(library, numbered(1, first=-1))

    async def scenario(library):
        await library.create_topic()
        await library.subscribe()
        producer, consumer = await library.open("producer"), await library.consumer()
        reader = await library.open("reader")
        faults = [(fault, error) for error, faults in FAILURES.items() for fault in faults]
        for number, (fault, error) in enumerate(faults):
            for method in ("ProduceStream", "Read", "Consume"):
                proxy.fail_next(library.language, method, fault)
            try:
                await store(producer, numbered(1, first=number))
                await assert_arrives(reader, consumer, number)
                await unary_calls(library, fault, *error)
                if not error[-1]:
                    await assert_arrives(reader, consumer, -1)
                assert not proxy.has_faults_for(library.language)
            except BaseException as failure:
                failure.add_note(f"fault: {fault!r}")
                raise
        await library.client.call("close")

    async with faulty_proxy(*hidden_node) as proxy:
        await in_parallel(libraries, scenario)


async def assert_arrives(reader, consumer, number):
    record = await receive(consumer)
    await settle(consumer, record)
    assert numbers([record]) == numbers(await read(reader, 1)) == [number]


async def test_libraries_make_progress_behind_a_body_limit(libraries, hidden_node):
    async def large_records(library):
        await library.create_topic(**LARGE_TOPIC)
        await library.produce(padded(8, 400_000))
        await commit(library, [*padded(3, 400_000, first=8), *padded(1, 1_000_000, first=11)])
        assert numbers(await library.read_all()) == list(range(12))

    async def a_record_that_never_passes(library):
        reader, producer = (
            await library.open("reader", start="latest"),
            await library.open("producer"),
        )
        records = [*numbered(1), *padded(1, 1_200_000, first=-1), *padded(3, 200_000, first=1)]
        error = (await send(producer, records))[1]["error"]
        assert_error(error, "InvalidRequest", "REQUEST_TOO_LARGE", outcome_known=True)
        assert "proxy" in error["message"]
        with fails("TransactionAborted", abort_reason="REQUEST_TOO_LARGE", retriable=False):
            await commit(library, records)
        await store(producer, numbered(1, first=4))
        assert numbers(await read(reader, 5)) == list(range(5))

    async def large_batches(library):
        library.topic += "-split"
        await library.connect()
        await library.create_topic()
        await library.produce(padded(10, 20_000), linger_ms=1_000, batch_bytes_max=120_000)
        assert numbers(await library.read_all()) == list(range(10))

    async def settlements(library):
        library.topic += "-jobs"
        await library.connect()
        await library.create_topic()
        await library.subscribe()
        await library.produce(padded(10, 1_000), batch_bytes_max=2_500)
        consumer = await library.consumer()
        for number in range(10):
            record = await receive(consumer)
            assert (numbers([record]), record["delivery_count"]) == ([number], 1)
            await settle(consumer, record, "retry", reason="x" * 900, delay_ms=3_600_000)

    async def run(limit, *scenarios):
        address, node = hidden_node
        site = f"listen {address} http2; {limit} location / {{ grpc_pass {node}; }}"
        async with serving(f"server {{ {site} }}"):
            for scenario in scenarios:
                await in_parallel(libraries, scenario)
            await in_parallel(libraries, Library.close)

    await run("", large_records, a_record_that_never_passes)
    await run("client_max_body_size 64k;", large_batches)
    await run("client_max_body_size 4k;", settlements)


@pytest.mark.parametrize("count", [1, 3])
async def test_a_body_limit_says_nothing_about_earlier_attempts(libraries, hidden_node, count):
    """The batch is stored, but its answer is lost and no repeat passes."""

    async def scenario(library):
        await library.create_topic()
        producer = await library.open("producer", linger_ms=200, batch_bytes_max=400_000)
        proxy.limit_at_next_answer(library.language, "ProduceStream", 70_000)
        results = await send(producer, padded(count, 120_000 // count))
        await store(producer, numbered(1, first=count))
        assert numbers(await library.read_all()) == list(range(count + 1))
        assert [result["error"]["outcome_known"] for result in results] == [False] * count
        await library.close()

    async with faulty_proxy(*hidden_node) as proxy:
        await in_parallel(libraries, scenario)


def manuals_configuration(cluster, public, address):
    """Returns the configuration with the addresses and files of this test."""
    page = (ROOT / "docs/operate/deployment.md").read_text()
    (text,) = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)
    certificate, key = public.node_files(1)
    own = {"443": address, "/etc/nginx/ca.pem": cluster.tls.ca_file}
    own |= {"/etc/nginx/mq.pem": certificate, "/etc/nginx/mq.key": key}
    for number, node in cluster.nodes.items():
        own[f"node-{number}.example:9400"] = node.client_endpoint
    for printed, replacement in own.items():
        assert f" {printed}" in text
        text = text.replace(f" {printed}", f" {replacement}")
    return text


# nginx's default timeouts are 60 s.
@pytest.mark.parametrize("idle_s", [0, pytest.param(70, marks=pytest.mark.exhaustive)])
async def test_the_manuals_nginx_configuration(library_of, transports, tmp_path, capfd, idle_s):
    async def scenario(library):
        options = {"ca_file": public.ca_file, "server_name": HOST}
        with fails("Unauthenticated"):
            await library.connect(**options, token="x" * 15_000)
        await library.connect(**options, token_file=cluster.tls.root_token_file)
        await library.create_topic(**LARGE_TOPIC)
        await library.subscribe()
        producer, reader = await library.open("producer"), await library.open("reader")
        consumer = await library.consumer()
        for record, pause_s in zip(padded(2, 2_000_000), (idle_s, 0), strict=True):
            await store(producer, [record])
            await assert_arrives(reader, consumer, int(record["value"]))
            await asyncio.sleep(pause_s)
        await library.client.call("close")

    public = TlsDirectory(tmp_path)
    public.initialize({1: [HOST]})
    address = f"127.0.0.1:{free_ports(1)[0]}"
    cluster = LocalCluster(secure=True, settings={"advertise": address})
    for node_id in cluster.nodes:
        cluster.tls.renew_node(node_id, [*LOOPBACK_HOSTS, HOST])
    async with cluster, serving(manuals_configuration(cluster, public, address)):
        await in_parallel([await library_of(one, address) for one in transports], scenario)
    assert "[error]" not in capfd.readouterr().err  # nginx has cut no stream.
