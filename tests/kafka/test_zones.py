"""Shows that real consumers fetch from the replica in their zone, and leave it when it stops."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME

from node.local_cluster import LocalCluster
from tests.integration.metrics import metrics
from tests.kafka.confluent import ConfluentClients, numbers, receive, values
from tests.kafka.conftest import wait_for_brokers
from tests.kafka.java_tools import BUILD
from tests.kafka.programs import output_of
from tests.kafka.waiting import PATIENCE_S

TOPIC, COUNT, CLIENTS = "zoned", 30, 3


def read_with_confluent(bootstrap: str, zone: str) -> None:
    with ConfluentClients(bootstrap) as kafka:
        messages = receive(kafka.reader(TOPIC, client_rack=zone), COUNT)
    assert values(messages) == numbers(0, COUNT)
    assert {message.timestamp()[0] for message in messages} == {TIMESTAMP_LOG_APPEND_TIME}


def read_with_java(java, bootstrap: str, zone: str) -> None:
    arguments = f"--topic {TOPIC} --partition 0 --offset 0 --max-messages {COUNT}"
    arguments += f" --command-property client.rack={zone} --formatter-property print.timestamp=true"
    lines = java.attempt("console-consumer", bootstrap, arguments).output.splitlines()
    assert [line.split()[1].encode() for line in lines] == numbers(0, COUNT)
    assert all(line.startswith("LogAppendTime:") for line in lines)


def read_with_go(bootstrap: str, zone: str) -> None:
    variables = {"KAFKA_BOOTSTRAP": bootstrap, "KAFKA_ZONE": zone, "KAFKA_TOPIC": TOPIC}
    assert "--- PASS" in output_of(BUILD / "franz-go", "-test.v", "-test.run=Zone", **variables)


async def served(cluster: LocalCluster, node_id: int) -> float:
    return (await metrics(cluster.nodes[node_id]))["quorumq_read_records_total"]


async def until_served(cluster: LocalCluster, node_id: int, count: int) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await served(cluster, node_id) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.exhaustive
@pytest.mark.parametrize("ending", ["kill", "stop"])
async def test_three_clients_fetch_from_their_zone_while_it_has_a_replica(java, ending) -> None:
    cluster = LocalCluster(kafka=True)
    for node_id, node in cluster.nodes.items():
        node.settings["zone"] = f"zone-{node_id}"
    async with cluster:
        wait_for_brokers(cluster)
        bootstrap = cluster.kafka_bootstrap
        with ConfluentClients(bootstrap) as kafka:
            kafka.create(TOPIC, config={"message.timestamp.type": "LogAppendTime"})
            (report, *_) = kafka.send_numbers(TOPIC, 0, 10)
            assert report.timestamp()[0] == TIMESTAMP_LOG_APPEND_TIME
            leader = kafka.admin.list_topics(TOPIC).topics[TOPIC].partitions[0].leader
            near = leader % 3 + 1
            reading = asyncio.gather(
                asyncio.to_thread(read_with_confluent, bootstrap, f"zone-{near}"),
                asyncio.to_thread(read_with_java, java, bootstrap, f"zone-{near}"),
                asyncio.to_thread(read_with_go, bootstrap, f"zone-{near}"),
            )
            await until_served(cluster, near, 10 * CLIENTS)
            kafka.send_numbers(TOPIC, 10, 20)
            await until_served(cluster, near, 20 * CLIENTS)
            assert await served(cluster, leader) == 0
            cluster.kill(near) if ending == "kill" else await cluster.stop_node(near)
            kafka.send_numbers(TOPIC, 20, COUNT)
            await reading
            assert await served(cluster, leader) == 10 * CLIENTS
