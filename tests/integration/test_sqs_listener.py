"""Checks the SQS port of a real node without authentication: guards, limits and long polls."""

from __future__ import annotations

import asyncio
import json
from xml.etree import ElementTree

import aiohttp
import pytest

from node.local_cluster import LocalCluster
from node.protocols.sqs.exchange import REQUEST_BYTES_MAX
from quorumq import connect
from tests.integration.command import quorumq
from tests.real_nodes import cluster_fixture

ACCOUNT = "111122223333"


cluster = cluster_fixture(1, sqs=True, settings={"sqs_account": ACCOUNT}, scope="module")


@pytest.fixture
def node(cluster):
    return cluster.nodes[1]


async def call(node, operation, headers=None, **parameters):
    headers = {"X-Amz-Target": f"AmazonSQS.{operation}", **(headers or {})}
    async with aiohttp.request("POST", node.sqs_url, json=parameters, headers=headers) as response:
        return await response.json(content_type=None)


async def create_queue(node, name):
    return (await call(node, "CreateQueue", QueueName=name))["QueueUrl"]


def encoded(operation, headers="", **parameters):
    body = json.dumps(parameters)
    head = f"POST / HTTP/1.1\r\nHost: mq\r\nX-Amz-Target: AmazonSQS.{operation}\r\n{headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


async def send_raw(node, data=b""):
    reader, writer = await asyncio.open_connection(*node.settings["sqs_listen"].split(":"))
    writer.write(data)
    return reader, writer


async def exchange(node, data):
    """Returns all that the node sends until it closes the connection."""
    reader, writer = await send_raw(node, data)
    try:
        return await reader.read()
    finally:
        writer.close()


async def metrics(node):
    async with aiohttp.request("GET", f"http://{node.metrics_endpoint}/metrics") as response:
        lines = (await response.text()).splitlines()
    return {n: float(v) for n, _, v in (one.rpartition(" ") for one in lines if one[0] != "#")}


async def until_metric(node, name, value):
    async with asyncio.timeout(15):
        while (await metrics(node))[name] != value:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_programs_may_use_any_host_name(node):
    await create_queue(node, "named")
    for headers, base in (
        ({"Host": "node-1:9460"}, "http://node-1:9460"),
        ({"Host": "my_broker", "Sec-Fetch-Mode": "cors"}, "http://my_broker"),  # fetch in Node.js
        ({"Host": "mq.example", "X-Forwarded-Proto": "https"}, "https://mq.example"),
        ({"Host": "not a/host"}, node.sqs_url),
    ):
        found = await call(node, "GetQueueUrl", headers, QueueName="named")
        assert found == {"QueueUrl": f"{base}/{ACCOUNT}/named"}


async def test_web_pages_are_rejected_and_change_nothing(node):
    form = {"Action": "CreateQueue", "QueueName": "forged"}

    async def status(method, headers):
        fields = {"params" if method == "GET" else "data": form}
        async with aiohttp.request(method, node.sqs_url, headers=headers, **fields) as response:
            assert "Access-Control-Allow-Origin" not in response.headers
            return response.status

    for method, headers in (
        ("POST", {"Origin": "https://page.example"}),  # a form
        ("POST", {"Origin": "null"}),  # a form in a sandboxed frame
        ("POST", {"Origin": "http://rebound.example", "Host": "rebound.example"}),
        ("GET", {"Sec-Fetch-Site": "cross-site"}),  # an image
        ("GET", {"User-Agent": "Mozilla/5.0"}),  # an image from a plaintext intranet address
        ("GET", {"Host": "rebound.example", "Authorization": "AWS4-HMAC-SHA256 dummy"}),
        ("OPTIONS", {"Origin": "https://page.example"}),
    ):
        assert await status(method, headers) == 403, headers
    assert "QueueDoesNotExist" in (await call(node, "GetQueueUrl", QueueName="forged"))["__type"]
    assert await status("GET", {}) == await status("POST", {}) == 200


async def test_oversized_and_malformed_requests_get_sqs_errors(node):
    url = await create_queue(node, "bounded")
    answer = await call(node, "SendMessage", QueueUrl=url, MessageBody="x" * REQUEST_BYTES_MAX)
    assert "RequestEntityTooLarge" in answer["__type"]

    async def endless():
        for _ in range(REQUEST_BYTES_MAX // 65_536 + 1):
            yield bytes(65_536)

    async with aiohttp.request("POST", node.sqs_url, data=endless()) as response:
        assert "<Code>RequestEntityTooLarge</Code>" in await response.text()
    for data in (
        b"not HTTP\r\n\r\n",
        encoded("ListQueues", f"Authorization: {'secret' * 1_500}\r\n"),
        encoded("ListQueues", "".join(f"X-{number}: 1\r\n" for number in range(70))),
    ):
        answer = await exchange(node, data)
        assert b"<Code>MalformedQueryString</Code>" in answer
        assert b"secret" not in answer
    assert await call(node, "ReceiveMessage", QueueUrl=url) == {}
    largest = "é" * (1 << 19)  # JSON escapes it to three times its size.
    await call(node, "SendMessage", QueueUrl=url, MessageBody=largest)
    (message,) = (await call(node, "ReceiveMessage", QueueUrl=url, WaitTimeSeconds=10))["Messages"]
    assert message["Body"] == largest


async def test_a_long_poll_ends_with_its_socket_and_takes_no_message(node):
    url = await create_queue(node, "abandoned")
    _, writer = await send_raw(node, encoded("ReceiveMessage", QueueUrl=url, WaitTimeSeconds=20))
    await until_metric(node, "quorumq_calls", 1)
    writer.close()
    await until_metric(node, "quorumq_calls", 0)
    await call(node, "SendMessage", QueueUrl=url, MessageBody="kept")
    received = await call(
        node, "ReceiveMessage", QueueUrl=url, WaitTimeSeconds=10, AttributeNames=["All"]
    )
    assert "Messages" in received, received
    assert received["Messages"][0]["Attributes"]["ApproximateReceiveCount"] == "1"


async def test_operators_see_the_listener_and_its_activity(cluster, node):
    await create_queue(node, "counted")
    await call(node, "GetQueueUrl", QueueName="missing")
    await call(node, "MadeUpOperation")
    _, writer = await send_raw(node)
    await until_metric(node, 'quorumq_protocol_connections{protocol="sqs"}', 1)
    found = await metrics(node)
    async with connect(node.client_endpoint) as client:
        (sqs,) = (await client.admin.get_statistics()).nodes[0].protocols
    writer.close()
    assert (sqs.protocol, sqs.connections) == ("sqs", 1)
    created = found['quorumq_protocol_requests_total{operation="CreateQueue",protocol="sqs"}']
    missing = found['quorumq_protocol_errors_total{code="QueueDoesNotExist",protocol="sqs"}']
    assert sqs.requests["CreateQueue"] == created > 0
    assert sqs.errors["QueueDoesNotExist"] == missing > 0
    assert not any("MadeUp" in name for name in found)
    assert node.settings["sqs_listen"] in (await quorumq(cluster, "cluster", "status")).out


@pytest.mark.longer
async def test_connections_are_bounded_and_a_stopping_node_answers_long_polls():
    settings = {"sqs_connections_max": 3, "sqs_idle_ms": 500}
    async with LocalCluster(1, sqs=True, settings=settings) as cluster:
        node = cluster.nodes[1]
        poll = encoded("ReceiveMessage", QueueUrl=await create_queue(node, "q"), WaitTimeSeconds=20)
        polls = [await send_raw(node, poll) for _ in range(2)]
        await until_metric(node, "quorumq_calls", 2)
        for unfinished in (b"", poll[:30], poll[:-1]):
            assert await exchange(node, unfinished) == b""
        polls.append(await send_raw(node, poll))
        await until_metric(node, "quorumq_calls", 3)
        with pytest.raises(aiohttp.ClientConnectionError):
            await call(node, "ListQueues")
        async with asyncio.timeout(15):
            assert await cluster.stop_node(1) == 0
        for reader, writer in polls:
            answer = await reader.read()
            writer.close()
            assert answer.startswith(b"HTTP/1.1 200 ")
            assert answer.endswith(b"\r\n\r\n{}")
            assert b"Connection: close" in answer


async def test_a_query_request_gets_long_xml_or_the_json_that_it_accepts(node):
    url, text = await create_queue(node, "formats"), "&" * 1_000_000
    await call(node, "SendMessage", QueueUrl=url, MessageBody=text)
    form = {"Action": "ReceiveMessage", "VisibilityTimeout": 0, "WaitTimeSeconds": 10}
    async with aiohttp.request("POST", url, data=form) as xml:
        assert ElementTree.fromstring(await xml.read()).findtext(".//{*}Body") == text
    async with aiohttp.request("POST", url, data=form, headers={"Accept": "application/json"}) as r:
        result = (await r.json())["ReceiveMessageResponse"]["ReceiveMessageResult"]
    assert result["messages"][0]["Body"] == text
