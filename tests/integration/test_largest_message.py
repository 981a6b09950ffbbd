"""Sends the largest message that a default queue stores to consumers with their default settings.

Simulated connections have no size limits, so this needs real nodes and real clients.
"""

import asyncio
import base64
import os
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue

import aiohttp
import confluent_kafka
import pytest
import pytest_asyncio
from aiokafka import AIOKafkaConsumer
from paho.mqtt import client as paho

from node.base.records.ingest import BYTES_LIMIT
from quorumq import connect
from quorumq.errors import RecordTooLarge
from quorumq.v1.records_pb2 import Record
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.longer

KEY = b"documents/1"
# The tag and the length of the value take 5 bytes.
LARGEST = os.urandom(BYTES_LIMIT - Record(key=KEY).ByteSize() - 5)
PATIENCE_S = 40
FILTERS = {"connected": "documents/#", "session": "documents/#", "shared": "$share/g/documents/#"}

node = cluster_fixture(1, http=True, kafka=True, mqtt=True, scope="module")
standby = cluster_fixture(1, scope="module")


def is_largest(value):
    """Keeps pytest from showing the difference between such values."""
    return value == LARGEST


@contextmanager
def subscriber(node, name):
    """Yields the payloads that arrive, once the subscription is in effect."""
    events = SimpleQueue()
    mqtt = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=name != "session")
    mqtt.on_subscribe = lambda *_: events.put(None)
    mqtt.on_message = lambda _client, _data, message: events.put(message.payload)
    host, _, port = node.nodes[1].mqtt_endpoint.rpartition(":")
    mqtt.connect(host, int(port))
    mqtt.subscribe(FILTERS[name], qos=1)
    mqtt.loop_start()
    try:
        events.get(timeout=PATIENCE_S)
        yield events
    finally:
        mqtt.disconnect()
        mqtt.loop_stop()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def stored(node):
    """Stores the message, and returns what the MQTT subscribers receive, by their names."""
    async with await connect(node.servers) as client:
        await client.routing.declare_queue("documents")
        await client.mqtt.set_mapping("documents/#", topic="documents", direction="out")
        with ExitStack() as stack:
            payloads = {name: stack.enter_context(subscriber(node, name)) for name in FILTERS}
            with pytest.raises(RecordTooLarge):
                await client.send("documents", LARGEST + b"x", key=KEY)
            await client.send("documents", LARGEST, key=KEY)
            yield payloads


@pytest.mark.parametrize("name", FILTERS)
async def test_an_mqtt_subscriber_receives_it(stored, name):
    assert is_largest(await asyncio.to_thread(stored[name].get, timeout=PATIENCE_S))


async def http_value(node, method, path, **options):
    url = f"{node.nodes[1].http_url}/api/v1/topics/documents/{path}"
    async with aiohttp.request(method, url, raise_for_status=True, **options) as response:
        (record,) = (await response.json())["records"]
    return base64.b64decode(record["value_base64"])


async def http_read(node):
    return await http_value(node, "GET", "records")


async def http_pull(node):
    return await http_value(node, "POST", "subscriptions/queue/pull", json={})


async def aiokafka(node):
    servers = node.nodes[1].kafka_endpoint
    options = {"bootstrap_servers": servers, "auto_offset_reset": "earliest"}
    async with AIOKafkaConsumer("documents", **options) as consumer:
        return (await consumer.getone()).value


async def librdkafka(node):
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": node.nodes[1].kafka_endpoint, "group.id": "readers"}
    )
    try:
        consumer.assign([confluent_kafka.TopicPartition("documents", 0, 0)])
        return (await asyncio.to_thread(consumer.poll, PATIENCE_S)).value()
    finally:
        consumer.close()


@pytest.mark.parametrize("receive", [http_read, http_pull, aiokafka, librdkafka])
@pytest.mark.usefixtures("stored")
async def test_a_consumer_receives_it(node, receive):
    async with asyncio.timeout(PATIENCE_S):
        assert is_largest(await receive(node))


@pytest.mark.usefixtures("stored")
async def test_a_mirror_copies_it(node, standby):
    async with await connect(standby.servers) as client, asyncio.timeout(PATIENCE_S):
        source = f"quorumq://{node.nodes[1].client_endpoint}"
        await client.mirrors.create_mirror("dr", source, pattern="^documents$")
        while not await client.admin.list_topics():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        async with client.reader("documents") as reader:
            assert is_largest((await anext(aiter(reader))).value)
