"""Nodes that consist of a supervisor and several worker processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path

import pika
import pytest
from confluent_kafka import Producer

from node.base import startup
from node.local_cluster import LocalCluster
from node.local_node import LocalNode, free_ports
from quorumq import Client, connect
from quorumq.errors import QuorumqError
from tests.integration import backups
from tests.integration.http_client import HttpCaller
from tests.integration.metrics import get, metrics
from tests.integration.sqs_calls import SqsCalls
from tests.integration.watching import ended, until_none

pytestmark = pytest.mark.exhaustive

PARTITIONS = 6
VALUES = [b"%d" % number for number in range(24)]
WITHIN_S = 90.0


async def fill(client: Client, replication_factor: int = 1) -> None:
    await client.admin.create_topic(
        "t", partitions=PARTITIONS, replication_factor=replication_factor
    )
    for number, value in enumerate(VALUES):
        await client.send("t", value, partition=number % PARTITIONS)


async def assert_complete(cluster: LocalCluster, topic: str = "t") -> None:
    async with await connect(cluster.servers, **cluster.client_options) as client:
        assert sorted(await backups.values(client, topic)) == sorted(VALUES)


async def replaced(node: LocalNode, worker: int, pid: int) -> None:
    async def is_old() -> bool:
        return node.worker_pids().get(worker, pid) == pid or (await get(node, "/readyz"))[0] != 200

    await until_none(is_old, within_s=WITHIN_S)


async def exit_code_of(node: LocalNode) -> int:
    node.start()
    return await node.wait_ended(timeout_s=WITHIN_S)


@pytest.mark.timeout(300)
async def test_a_worker_is_added_crashes_alone_and_retires() -> None:
    async with LocalCluster(1) as cluster:
        node = cluster.nodes[1]
        assert await cluster.stop_node(1) == startup.EXIT_OK
        node.settings["workers"] = 2
        await cluster.restart(1, timeout_s=WITHIN_S)
        async with await connect(cluster.servers) as client:
            await fill(client)
        before, pids = await metrics(node), node.worker_pids()
        assert before["quorumq_topic_backlog_records"] == len(VALUES)
        assert before["quorumq_worker_ready"] == 2
        assert (before["quorumq_node_info"], before["quorumq_ready"]) == (1, 1)
        assert "quorumq_peer_alive" not in before, "its own workers are no other nodes"

        node.kill_worker(1)
        await replaced(node, 1, pids[1])
        after = await metrics(node)
        assert node.worker_pids()[0] == pids[0]
        assert after["quorumq_worker_restarts_total"] == 1
        assert after["quorumq_produce_seconds_count"] == before["quorumq_produce_seconds_count"]
        lines = [json.loads(line) for line in node.log_path.read_text().splitlines()]
        assert {(line["node_id"], line.get("worker")) for line in lines} == {
            (1, worker) for worker in (None, 0, 1)
        }

        os.kill(node.pid, signal.SIGKILL)  # Its workers must die too, or the next start fails.
        await node.wait_ended(timeout_s=WITHIN_S)
        node.settings["workers"] = 1
        await cluster.restart(1, timeout_s=WITHIN_S)

        async def left() -> list[Path]:
            return list((node.data_dir / "workers").iterdir())

        await until_none(left, within_s=WITHIN_S)
        await assert_complete(cluster)
        assert list(node.worker_pids()) == [0]
        assert await cluster.stop_node(1) == startup.EXIT_OK


@pytest.mark.timeout(600)
async def test_any_worker_continues_what_another_began(tmp_path: Path) -> None:
    (first,) = free_ports(1, span=2)
    settings = {"worker_listen": f"127.0.0.1:{first}"}
    cluster = LocalCluster(1, workers=2, secure=True, http=True, settings=settings)
    try:
        await cluster.start(timeout_s=WITHIN_S)
        node, options = cluster.nodes[1], cluster.client_options
        async with await connect(cluster.servers, **options) as client:
            await fill(client)
            await client.admin.create_subscription("t", "q", kind="queue", start="earliest")
            (topic,) = (await client.admin.metadata("t")).topics
            ports = {one.leader.client_endpoint for one in topic.partitions}
            assert ports == {f"127.0.0.1:{first}", f"127.0.0.1:{first + 1}"}
        async with (
            await connect(min(ports), **options) as one,
            await connect(max(ports), **options) as other,
        ):
            pulled = await backups.pull(one, "t", "q", len(VALUES))
            await other.settle([record.receipt for record in pulled])

            async def change_worker(_: object) -> None:
                connection = one.connection
                current = connection.pick().endpoint
                connection._current = connection.node(min(ports - {current}))

            await backups.create(one, tmp_path, change_worker)
            await backups.restore(one, tmp_path, {"t": "copy"}, before=change_worker)
        await assert_complete(cluster, "copy")

        token = cluster.tls.root_token_file.read_text().strip()
        cookie = (await HttpCaller(node).post("session", token=token)).cookie
        for _ in range(12):  # Each connection goes to a random worker.
            await HttpCaller(node, cookie).call("admin/ListTopics")
    finally:
        await cluster.close()


@pytest.mark.timeout(600)
async def test_conflicts_and_bad_data_end_the_node_with_their_codes(tmp_path: Path) -> None:
    cluster = LocalCluster(1, workers=2, http=True, sqs=True, amqp=True, kafka=True)
    try:
        await cluster.start(timeout_s=WITHIN_S)
        node = cluster.nodes[1]
        for workers in (1, 2):
            for setting in ("listen", "http_listen", "peer_listen"):
                listen, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
                given = {"listen": listen, "peer_listen": peer, setting: node.settings[setting]}
                base_dir = tmp_path / f"{setting}-{workers}"
                base_dir.mkdir()
                other = LocalNode(
                    node_id=1,
                    base_dir=base_dir,
                    settings={**given, "workers": workers},
                    environment={},
                )
                assert await exit_code_of(other) == startup.PortInUse.exit_code, other.last_words()
            other.settings["data_dir"] = node.data_dir
            assert await exit_code_of(other) == startup.DataFolderInUse.exit_code

        os.killpg(node.pid, signal.SIGINT)  # as a terminal does
        assert await node.wait_ended(timeout_s=WITHIN_S) == startup.EXIT_OK
        (node.data_dir / "workers/1/identity.json").write_text("{")
        assert await exit_code_of(node) == startup.DataFolderUnusable.exit_code
        assert "worker 1: " in node.last_words()
    finally:
        await cluster.close()


@pytest.mark.timeout(600)
async def test_workers_replicate_over_tls_and_a_removed_node_keeps_its_data() -> None:
    cluster = LocalCluster(3, workers=2, secure=True, settings={"dead_after_ms": 1_000})
    try:
        await cluster.start(timeout_s=3 * WITHIN_S)
        async with await connect(cluster.servers, **cluster.client_options) as client:
            await fill(client, replication_factor=3)
            assert (await metrics(cluster.nodes[1]))["quorumq_peer_alive"] == 2
            assert await cluster.stop_node(3) == startup.EXIT_OK
            await assert_complete(cluster)
            await client.admin.delete_topic("t")

            async def is_refused() -> QuorumqError | None:
                try:
                    await ended(client, await client.admin.remove_node(3, force=True))
                except QuorumqError as error:
                    return error
                return None

            await until_none(is_refused, within_s=WITHIN_S)
        node = cluster.nodes[3]
        assert await exit_code_of(node) == startup.WrongDataFolder.exit_code, node.last_words()
        assert (node.data_dir / "workers/1/engine").exists()
    finally:
        await cluster.close()


@pytest.mark.timeout(600)
async def test_other_brokers_clients_reach_all_workers() -> None:
    cluster = LocalCluster(1, workers=2, sqs=True, amqp=True, kafka=True)
    try:
        await cluster.start(timeout_s=WITHIN_S)
        node = cluster.nodes[1]
        async with await connect(cluster.servers) as client:
            await client.admin.create_topic("t", partitions=PARTITIONS)
        await asyncio.to_thread(produce_with_kafka, cluster.kafka_bootstrap)
        await assert_complete(cluster)

        sqs = SqsCalls(node.sqs_url)  # Each call has a new connection, and so a random worker.
        await sqs.call("CreateQueue", QueueName="q")
        for value in map(bytes.decode, VALUES[:8]):
            await sqs.on_queue("q", "SendMessage", MessageBody=value)
            (message,) = (await sqs.on_queue("q", "ReceiveMessage", WaitTimeSeconds=20))["Messages"]
            assert message["Body"] == value
            await sqs.on_queue("q", "DeleteMessage", ReceiptHandle=message["ReceiptHandle"])

        for value in VALUES[:8]:
            assert await asyncio.to_thread(pass_through_amqp, node.amqp_url, value) == value
    finally:
        await cluster.close()


def produce_with_kafka(bootstrap: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    assert set(producer.list_topics("t", timeout=WITHIN_S).brokers) == {1, 1_000_001}
    for number, value in enumerate(VALUES):
        producer.produce("t", value, partition=number % PARTITIONS)
    assert producer.flush(WITHIN_S) == 0


def pass_through_amqp(url: str, value: bytes) -> bytes:
    """Sends a message from one connection to the exclusive queue of another."""
    with (
        pika.BlockingConnection(pika.URLParameters(url)) as owner,
        pika.BlockingConnection(pika.URLParameters(url)) as sender,
    ):
        receiving, sending = owner.channel(), sender.channel()
        queue = receiving.queue_declare("", exclusive=True).method.queue
        sending.confirm_delivery()
        sending.basic_publish("", queue, value, mandatory=True)
        return next(receiving.consume(queue, inactivity_timeout=WITHIN_S))[2]


@pytest.mark.timeout(600)
async def test_workers_follow_their_node_out_of_a_cluster_founded_by_mistake() -> None:
    async with LocalCluster(3, settings={"dead_after_ms": 1_000}) as cluster:
        async with await connect(cluster.servers) as client:
            await fill(client, replication_factor=3)
        await cluster.stop()
        node = cluster.nodes[1]
        cluster.wipe(1)
        node.settings |= {"workers": 2, "peers": f"1={node.peer_endpoint}"}
        await cluster.restart(1, timeout_s=WITHIN_S)
        for node_id in (2, 3):
            await cluster.restart(node_id, wait=False)

        async def is_astray() -> bool:
            is_set_aside = (node.data_dir / "set-aside-1/worker-1").exists()
            return not is_set_aside or (await get(node, "/readyz"))[0] != 200

        await until_none(is_astray, within_s=2 * WITHIN_S)
        await assert_complete(cluster)
