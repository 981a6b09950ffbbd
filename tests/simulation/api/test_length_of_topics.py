"""Tests the length limits of queues whose topics are compacted or have several partitions."""

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import declared
from tests.simulation.api.letters import REJECT
from tests.tiers import tiered

pytestmark = [
    pytest.mark.parametrize("overflow", [{}, REJECT], ids=["drop", "reject"]),
    pytest.mark.parametrize("limit", ["length_max", "length_bytes_max"]),
]


async def on_topic(cluster, topic_config, **config):
    request = admin.CreateTopicRequest(name="q", config=topic_config)
    await api_of(cluster).admin.create_topic(request, ANYONE)
    return await declared(cluster, **config)


def keyed(keys, values):
    return [Record(key=k.encode(), value=v.encode()) for k, v in zip(keys, values, strict=True)]


@pytest.mark.parametrize("is_leader_new", tiered([False, True], longer=1))
@with_api
async def test_compacted_messages_take_no_room(cluster, *, limit, overflow, is_leader_new):
    queue = await on_topic(cluster, {"compaction": True}, **{limit: 5}, **overflow)
    for keys, values in (("xaba", "0123"), ("aa", "45"), ("b", "6")):
        assert await queue.publish(*keyed(keys, values)) == [True] * len(keys)
        await queue.drain()  # Compaction spares what a queue has not settled.
    replicas = cluster.replicas(queue.group_id)
    await cluster.until(
        lambda: all(one.store.machine.count_records() == 3 for one in replicas), "compaction"
    )
    request = admin.SeekRequest(topic="q", subscription="queue", start={"earliest": {}})
    await queue.api.admin.seek(request, ANYONE)
    if is_leader_new:
        await queue.avoid_leader().crash()
    assert (await queue.info()).ready_messages == 3
    assert await queue.publish(*keyed("cd", "78")) == [True] * 2
    assert (await queue.info()).ready_messages == 5
    assert await queue.publish(*keyed("e", "9")) == ["QUOTA" if overflow else True]
    assert b"".join(await queue.values()) == (b"05678" if overflow else b"56789")


@pytest.mark.longer
@with_api(nodes=1)
async def test_each_partition_has_the_limit(cluster, *, limit, overflow):
    queue = await on_topic(cluster, {"partitions": 3}, **{limit: 2}, **overflow)
    keys = "abcdefghijklmnopqrstuvwxyz"
    outcomes = await queue.publish(*keyed(keys, keys))
    assert outcomes.count(True) == (6 if overflow else len(keys))
    assert (await queue.info()).ready_messages == 6
    logs = {}
    for (partition, _), record in sorted((await stored(queue.api, "q")).items()):
        logs.setdefault(partition, []).append(record.value)
    assert sorted(await queue.values()) == sorted(v for log in logs.values() for v in log[-2:])
