"""Runs share consumers of the Java client and of confluent-kafka on three nodes."""

from __future__ import annotations

import re
from collections import defaultdict

import pytest
from confluent_kafka import AcknowledgeType, ShareConsumer

from tests.client_harness.examples import run_example
from tests.integration.command import quorumq
from tests.kafka.confluent import numbers
from tests.kafka.waiting import until
from tests.kafka.wire import WireConnection
from tests.tidy.source import ROOT


@pytest.fixture
def filled(cluster, kafka, name):
    """Creates a topic of three partitions with 100 numbers, and a group that reads them all."""
    kafka.create(name, 3)
    kafka.send_numbers(name, 0, 100)
    configs = [{"name": "share.auto.offset.reset", "value": "earliest", "config_operation": 0}]
    resources = [{"resource_type": 32, "resource_name": name, "configs": configs}]
    with WireConnection(cluster.nodes[1].kafka_endpoint) as connection:
        response = connection.call("IncrementalAlterConfigs", 1, resources=resources)
    assert response.responses[0].error_code == 0


async def unsettled(client, name) -> list[bytes]:
    return [one.record.value async for one in client.admin.browse_records(name, name)]


@pytest.mark.parametrize(
    "modes",
    [
        ("explicit", "batch_optimized"),
        pytest.param(("implicit", "record_limit"), marks=pytest.mark.exhaustive),
        pytest.param(("explicit", "record_limit"), marks=pytest.mark.exhaustive),
    ],
)
async def test_the_java_client_settles_every_record(java, cluster, client, filled, name, modes):
    done = java.main("ShareChecks", *modes, cluster.kafka_bootstrap, name)
    assert done.status == 0, done.errors
    assert await unsettled(client, name) == []


@pytest.mark.exhaustive
async def test_no_accepted_record_returns_after_a_kill(cluster, kafka, filled, name) -> None:
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": name}
    counts, confirmed = defaultdict(list), set()

    def work() -> int:
        accepted = []
        for message in consumer.poll(0.1):
            assert message.value() not in confirmed
            counts[message.value()].append(message.delivery_count())
            is_retried = message.value() == b"7" and message.delivery_count() == 1
            kind = AcknowledgeType.RELEASE if is_retried else AcknowledgeType.ACCEPT
            consumer.acknowledge(message, kind)
            accepted += [] if is_retried else [message.value()]
        if accepted and not any(consumer.commit_sync().values()):
            confirmed.update(accepted)
        return len(counts)

    with ShareConsumer(settings | {"share.acknowledgement.mode": "explicit"}) as consumer:
        consumer.subscribe([name])
        until(lambda: work() == 100 and len(confirmed) == 100)
        assert counts == {text: [1, 2] if text == b"7" else [1] for text in numbers(0, 100)}
        cluster.kill(kafka.admin.list_topics(name).topics[name].partitions[0].leader)
        kafka.send_numbers(name, 100, 200)
        until(lambda: work() == 200)


@pytest.mark.longer
async def test_the_command_spares_members_and_shows_waiting_dead_letters(
    cluster, client, filled, name
) -> None:
    await client.admin.create_subscription(
        name, name, kind="queue", start="earliest", dead_letter_topic=f"{name}-missing"
    )
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": name}
    with ShareConsumer(settings | {"share.acknowledgement.mode": "explicit"}) as consumer:
        consumer.subscribe([name])
        held = []
        until(lambda: held.extend(consumer.poll(0.1)) or held)
        refused = await quorumq(cluster, "group", "seek", name, "latest", "--topic", name)
        assert "OPERATION_CONFLICT" in refused.err
        for message in held:
            consumer.acknowledge(message, AcknowledgeType.REJECT)
        assert not any(consumer.commit_sync().values())
    described = (await quorumq(cluster, "group", "describe", name)).out
    assert re.search(r"leased +to dead letters ", described)
    counts = re.findall(rf"default/{name}(?: +\d+){{5}} +(\d+) ", described)
    assert sum(map(int, counts)) == len(held)


async def test_the_example_prints_the_documented_output(cluster) -> None:
    page = (ROOT / "docs/protocols/kafka-share-groups.md").read_text(encoding="utf-8")
    ((source, expected),) = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", page, re.DOTALL)
    program = source.replace("127.0.0.1:9092", cluster.kafka_bootstrap)
    assert program != source
    assert await run_example(program, {}) == expected
