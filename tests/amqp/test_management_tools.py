"""Runs Flower, and replays the requests of KEDA's scaler and of NServiceBus."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from urllib.parse import quote_plus

import aiohttp
import pika

from bench.compare.processes import spawned
from node.local_node import free_ports
from tests.amqp.management import ManagementCaller

FLOWER = Path(__file__).parents[2] / ".cache/programs/flower"


def fill(channel, queue: str, *, ready: int, held: int = 0, acknowledged: int = 0) -> None:
    channel.queue_declare(queue, durable=True)
    for _ in range(ready + held + acknowledged):
        channel.basic_publish("", queue, b"task")
    for number in range(acknowledged + held):
        method, _, _ = channel.basic_get(queue)
        if number < acknowledged:
            channel.basic_ack(method.delivery_tag)
    channel.queue_declare(queue, passive=True)  # This waits for the acknowledgements.


async def test_flower_shows_the_queue_in_its_broker_view(cluster, name, tmp_path) -> None:
    url, (port,) = f"amqp://{cluster.nodes[1].amqp_endpoint}/{name}", free_ports(1)
    await ManagementCaller(cluster.nodes[1]).send("PUT", f"vhosts/{name}")
    command = [sys.executable, "-m", "flower", f"--broker={url}", "flower", "--address=127.0.0.1"]
    command += [f"--port={port}", f"--broker-api={cluster.nodes[2].http_url}/api/"]
    with (
        pika.BlockingConnection(pika.URLParameters(url)) as connection,
        spawned(command, tmp_path / "flower.log", {"PYTHONPATH": str(FLOWER)}) as flower,
    ):
        channel = connection.channel()
        channel.confirm_delivery()
        fill(channel, "celery", ready=5, held=2)
        await flower.logged("Connected to amqp")
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/broker") as response:
            page = await response.text()
    cells = [re.sub(r"<.*?>|\s", "", cell) for cell in re.findall(r"<td.*?</td>", page, re.S)]
    assert cells[:5] == ["celery", "7", "2", "5", "0"], flower.log.read_text()


async def test_keda_reads_lengths_and_rates(cluster, channels, name) -> None:
    api, channel = ManagementCaller(cluster.nodes[2], "guest", "guest"), channels[0]
    channel.confirm_delivery()
    fill(channel, f"{name}.other", ready=1)
    fill(channel, f"{name}.a", ready=2)
    fill(channel, f"{name}.b", ready=3, held=1, acknowledged=2)

    queue = await api.get(f"queues/%2F/{name}.b")
    assert (queue["messages"], queue["messages_ready"]) == (4, 3)
    stats = queue["message_stats"]
    assert (stats["publish"], stats["deliver_get"], stats["ack"]) == (6, 3, 2)
    assert stats["deliver_get_details"]["rate"] > 0

    pattern = quote_plus(rf"^{name.upper()}\.(?!other)")
    path = f"queues/%2F?page=1&use_regex=true&pagination=false&name={pattern}&page_size="
    page = await api.get(f"{path}100")
    assert (page["page_count"], [one["messages"] for one in page["items"]]) == (1, [2, 4])
    page = await api.get(f"{path}1&sort=messages&sort_reverse=true&columns=message_stats.publish")
    assert (page["page_count"], page["items"]) == (2, [{"message_stats": {"publish": 6}}])


def is_supported(version: str) -> bool:
    return tuple(map(int, version.split("."))) >= (3, 10, 0)


async def test_nservicebus_verifies_the_broker(cluster, channels, name) -> None:
    api, channel = ManagementCaller(cluster.nodes[1]), channels[0]
    # Releases 7 to 9 use AMQP alone.
    properties = channel.connection._impl.server_properties
    assert is_supported(properties["version"])
    probe = "nsb.v2.verify-stream-flag-enabled"
    channel.queue_declare(probe, durable=True, arguments={"x-queue-type": "stream"})

    overview = await api.get("overview")
    assert is_supported(overview["rabbitmq_version"])
    assert overview["disable_stats"] is False
    own = properties["product"], properties["product_version"]
    assert (overview["product_name"], overview["product_version"]) == own
    assert own[0] == "quorumq"
    flags = {flag["name"]: flag["state"] for flag in await api.get("feature-flags")}
    assert flags["stream_queue"] == "enabled"

    # With these fields, it neither waits for statistics nor tries to create a policy.
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
    queue = await api.get(f"queues/%2F/{name}")
    assert (queue["type"], queue["effective_policy_definition"]) == ("quorum", {})
    assert "delivery_limit" not in queue
    assert "x-delivery-limit" not in queue["arguments"]
    assert name in [
        one["name"] for one in (await api.get("queues/%2F/?page=1&page_size=500"))["items"]
    ]
