"""Checks framing, ordering, limits and draining, with handlers whose timing the tests control."""

import asyncio
import struct
from random import Random

import pytest
from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.consumer import FetchRequest
from kafka.protocol.metadata import ApiVersionsRequest, MetadataRequest
from kafka.protocol.producer import ProduceRequest

from node.api.auth.quotas import Traffic
from node.protocols.connection import budget, pipelined, sending
from node.protocols.kafka import connection
from node.protocols.kafka.codec import parse_request
from node.protocols.kafka.request_check import ELEMENTS_MAX, MalformedRequest
from node.protocols.kafka.routes import KafkaRoute
from node.protocols.kafka.server import RECEIVING_BYTES_MAX
from tests.simulation.kafka.harness import with_kafka

PRODUCE, FETCH, METADATA = 0, 1, 3


def frame(key, version, body=b""):
    return struct.pack(">ihhih", 10 + len(body), key, version, 7, -1) + body


class Echo:
    """Replaces Produce and Fetch. A body names how long to wait and how much to answer."""

    def __init__(self, server):
        self.started, self.finished = [], []
        routes = server.routes
        options = {"overlaps": True, "is_raw": True, "traffic": Traffic.PRODUCE}
        routes[PRODUCE] = KafkaRoute(ProduceRequest, 3, 3, self.serve, **options)
        options = {"cancels_on_close": True, "is_raw": True, "traffic": Traffic.CONSUME}
        routes[FETCH] = KafkaRoute(FetchRequest, 4, 4, self.serve, **options)

    async def serve(self, _call, body):
        number, wait_s, size = struct.unpack_from(">ifi", body)
        self.started.append(number)
        await asyncio.sleep(wait_s)
        self.finished.append(number)
        if size < -1:
            raise RuntimeError("a bug")
        return None if size < 0 else [struct.pack(">i", number), bytes(size)]


def send(client, key, number, wait_s=0.0, *, answer=0, padding=0):
    body = struct.pack(">ifi", number, wait_s, answer) + bytes(padding)
    client.write(frame(key, 3 + key, body))
    return None if answer == -1 else client.expect(lambda data: int.from_bytes(data[4:8]))


async def opened(cluster):
    client = cluster.connect()
    await client.call(MetadataRequest(topics=[]), 12)
    return client


@with_kafka(nodes=1).extend
async def one_node(cluster):
    yield cluster, Echo(cluster.nodes[1].kafka)


@one_node
async def test_produces_overlap_and_other_requests_take_turns(cluster, echo):
    client = await opened(cluster)
    answers = [send(client, PRODUCE, 1, 3), send(client, PRODUCE, 2, 1)]
    send(client, PRODUCE, 3, 2, answer=-1)
    answers += [send(client, FETCH, 4, 1), send(client, PRODUCE, 5)]
    assert await asyncio.gather(*answers) == [1, 2, 4, 5]
    assert (echo.started, echo.finished) == ([1, 2, 3, 4, 5], [2, 3, 1, 4, 5])


@one_node
async def test_requests_may_arrive_in_any_pieces(cluster, echo):
    client, random = await opened(cluster), Random(1)
    bodies = (struct.pack(">ifi", n, 0, 0) + bytes(random.choice([0, 9_000])) for n in range(50))
    stream = b"".join(frame(PRODUCE, 3, body) for body in bodies)
    answers = [client.expect() for _ in range(50)]
    while stream:
        size = random.choice([1, 2, 5, 30, 5_000])
        client.write(stream[:size])
        stream = stream[size:]
    await asyncio.gather(*answers)
    assert echo.started == list(range(50))


@one_node
async def test_a_connection_stops_reading_at_its_limit(cluster, echo):
    client = await opened(cluster)
    answers = [send(client, PRODUCE, n, 10, padding=1_000) for n in range(200)]
    await asyncio.sleep(1)
    assert len(echo.started) == pipelined.IN_FLIGHT_MAX
    assert client.socket.is_paused
    assert await asyncio.gather(*answers) == list(range(200))


@pytest.mark.longer
@one_node
async def test_connections_share_a_budget_for_requests(cluster, echo):
    clients = [await opened(cluster) for _ in range(20)]
    size = budget.PRODUCING_BYTES_MAX // 12
    answers = [send(client, PRODUCE, n, 10, padding=size) for n, client in enumerate(clients)]
    await asyncio.sleep(1)
    assert len(echo.started) == 12
    assert await send(await opened(cluster), FETCH, 20) == 20
    assert not echo.finished[:-1]
    assert await asyncio.gather(*answers) == list(range(20))


@one_node
async def test_large_long_polls_wait_for_each_other_and_delay_nothing_else(cluster, echo):
    size = budget.OTHER_BYTES_MAX // 4
    answers = [send(await opened(cluster), FETCH, n, 10, padding=size) for n in range(6)]
    other = await opened(cluster)
    await asyncio.gather(send(other, PRODUCE, 6, padding=size), send(other, FETCH, 7))
    assert (echo.started, echo.finished) == ([0, 1, 2, 3, 6, 7], [6, 7])
    assert await asyncio.gather(*answers) == list(range(6))


@pytest.mark.longer
@one_node
async def test_endless_large_polls_are_closed_only_if_others_need_the_memory(cluster, echo):
    size = budget.OTHER_BYTES_MAX // 4
    pollers = [await opened(cluster) for _ in range(4)]
    for client in pollers:
        send(client, FETCH, 0, 1e6, padding=size)
    await asyncio.sleep(60)
    assert await asyncio.wait_for(send(await opened(cluster), FETCH, 1, padding=size), 5) == 1
    assert [client.is_closed for client in pollers] == [True, False, False, False]


@pytest.mark.longer
@one_node
async def test_unfinished_requests_give_way_to_others(cluster, echo):
    pipelining = await opened(cluster)
    answers = [send(pipelining, FETCH, n, 10) for n in range(2)]
    stalled = [await opened(cluster) for _ in range(4)]
    part = bytes(RECEIVING_BYTES_MAX // 40)
    for client in stalled:
        client.write(struct.pack(">ih", connection.PRODUCE_BYTES_MAX, PRODUCE))
        for _ in range(9):
            client.write(part)
    assert await send(await opened(cluster), PRODUCE, 1, padding=100_000) == 1
    assert not any(client.is_closed for client in stalled)
    assert await send(await opened(cluster), PRODUCE, 1, padding=1_000_000) == 1
    assert any(client.is_closed for client in stalled)
    assert await asyncio.gather(*answers) == [0, 1]


@pytest.mark.longer
@one_node
async def test_a_slow_reader_is_paused_and_closed_only_if_others_need_the_memory(cluster, echo):
    slow = await opened(cluster)
    slow.stop_reading()
    answers = [send(slow, FETCH, n, answer=1_000) for n in range(3)]
    await asyncio.sleep(60)
    assert echo.started == [0]
    slow.resume_reading()
    assert await asyncio.gather(*answers) == [0, 1, 2]
    slow.stop_reading()
    send(slow, FETCH, 3, answer=2 * sending.SENDING_BYTES_HIGH)
    other = await opened(cluster)
    assert await send(other, PRODUCE, 4) == 4
    assert not slow.is_closed
    assert await send(other, FETCH, 5) == 5
    assert slow.is_closed


@one_node
async def test_closing_ends_a_fetch_but_not_produces(cluster, echo):
    fetcher, producer = await opened(cluster), await opened(cluster)
    send(fetcher, FETCH, 1_000, 5)
    for number in range(100):
        send(producer, PRODUCE, number, 1, answer=-1)
    fetcher.close()
    producer.close()
    await asyncio.sleep(10)
    assert sorted(echo.finished) == list(range(100))


BAD_INPUT = {
    "negative size": struct.pack(">ih", -1, 0),
    "huge size": b"GET / HTTP/1.1\r\n\r\n",
    "short header": struct.pack(">ih", 2, METADATA),
    "unknown API": frame(999, 0),
    "share group API": frame(76, 0),
    "unknown version": frame(METADATA, 99),
    "lying count": frame(METADATA, 1, struct.pack(">i", 2**31 - 1)),
    "negative count": frame(METADATA, 1, struct.pack(">i", -2)),
    "too many elements": frame(METADATA, 1, struct.pack(">i", ELEMENTS_MAX + 1) + bytes(200_000)),
    "null name": frame(METADATA, 1, struct.pack(">ih", 1, -1)),
    "truncated name": frame(METADATA, 1, struct.pack(">ih", 1, 9) + b"abc"),
    "invalid UTF-8": frame(METADATA, 1, struct.pack(">ih", 1, 1) + b"\xff"),
    "endless varint": frame(METADATA, 9, b"\0" + b"\xff" * 100),
    "lying tags": frame(METADATA, 9, b"\xff\xff\xff\x7f"),
    "failing handler": frame(PRODUCE, 3, struct.pack(">ifi", 0, 0, -2)),
}


@pytest.mark.logs_exception("RuntimeError: a bug")
@one_node
async def test_bad_input_closes_its_connection_after_the_earlier_responses(cluster, echo):
    bystander = await opened(cluster)
    for name, data in BAD_INPUT.items():
        client = await opened(cluster)
        earlier = send(client, PRODUCE, 1, 0.1)
        client.write(data)
        later = client.expect()
        assert await earlier == 1, name
        with pytest.raises(ConnectionError):
            await later
    assert await send(bystander, PRODUCE, 2) == 2
    counted = cluster.nodes[1].kafka.counted
    assert counted.errors == {"INVALID_REQUEST": len(BAD_INPUT) - 1, "CONNECTION_CLOSED": 1}


@pytest.mark.exhaustive
@with_kafka(nodes=1)
async def test_every_version_of_every_api_parses_and_no_prefix_of_it_does(cluster):
    def filled(kind, version):
        values = {}
        for field in kind._struct.untagged_fields(version):
            if field.is_struct_array():
                values[field.name] = [filled(field.data_class, version)] * 2
            elif field.type_str == "string":
                values[field.name] = "é"
        return kind(**values)

    routes, client = cluster.nodes[1].kafka.routes, cluster.connect()
    for route in (route for route in routes.values() if not route.is_raw):
        for version in range(route.min_version, route.max_version + 1):
            data = client.frame(filled(route.request, version), version)[4:]
            assert type(parse_request(data, routes).body) is route.request
            for end in range(len(data)):
                with pytest.raises(MalformedRequest):
                    parse_request(data[:end], routes)


@one_node
async def test_a_newer_client_is_told_the_versions_in_the_oldest_format(cluster, echo):
    client = cluster.connect()
    client.write(frame(ApiVersionsRequest.API_KEY, 99, b"anything"))
    answer = await client.expect()
    assert struct.unpack_from(">ihi", answer) == (7, 35, len(cluster.nodes[1].kafka.routes))
    keys = {api.api_key for api in (await client.call(ApiVersionsRequest(), 4)).api_keys}
    assert CreateTopicsRequest.API_KEY in keys
    assert keys >= {68, 76, 78}  # librdkafka stays silent if the new group protocols are missing.


@one_node
async def test_a_stopping_node_answers_what_it_can_start_within_a_second(cluster, echo):
    busy, idle = await opened(cluster), await opened(cluster)
    started, waiting = send(busy, PRODUCE, 1, 2.0), send(busy, FETCH, 2)
    await asyncio.sleep(0.1)
    await cluster.nodes[1].kafka.stop_serving(grace_s=5)
    assert await started == 1
    with pytest.raises(ConnectionError):
        await waiting
    assert idle.is_closed
