"""The command line and the HTTP API find the partitions of keys that Java's hash has placed."""

import pytest

from quorumq.partitioner import kafka_partition_of
from tests.integration.command import quorumq
from tests.integration.http_client import HttpCaller

KEYS = [f"customer-{number}" for number in range(30)]
JAVA = [kafka_partition_of(key.encode(), 3) for key in KEYS]


@pytest.mark.longer
async def test_tombstones_and_copies_reach_the_partitions_of_their_keys(cluster, client, topic):
    copy = f"{topic}-copy"
    for name in topic, copy:
        await client.admin.create_topic(name, partitions=3)
    async with client.producer(topic, kafka_key_hash=True) as producer:
        for key in KEYS:
            producer.send(b"old", key=key.encode())

    saved = (await quorumq(cluster, "read", topic, "-o", "jsonl")).jsonl
    assert {record["key_hash"] for record in saved} == {"murmur2"}

    http = HttpCaller(cluster.nodes[1])
    page = (await http.get(f"topics/{topic}/records")).body["records"]
    assert {record["key_hash"] for record in page} == {"murmur2"}
    tombstones = [{"key": key, "value": None} for key in KEYS]
    results = (await http.call(f"topics/{topic}/records", records=tombstones))["results"]
    assert [result["partition"] for result in results] == JAVA

    refusal = await http.post(f"topics/{copy}/records", records=saved)
    assert "Set key_hash" in refusal.body["error"]["message"]
    await quorumq(cluster, "topic", "alter", copy, "--config", "key_hash=murmur2")
    results = (await http.call(f"topics/{copy}/records", records=saved))["results"]
    assert [one["partition"] for one in results] == [one["partition"] for one in saved]
