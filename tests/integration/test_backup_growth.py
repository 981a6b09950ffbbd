"""Backs up and restores a topic to which partitions were added."""

from tests.integration.backups import contents, create, pull, restore

KEYS = [b"k%d" % number for number in range(12)]


async def produce_round(client, topic, value):
    """Returns the partition of each key."""
    async with client.producer(topic) as producer:
        sent = [producer.send(value, key=key) for key in KEYS]
        return [(await one).partition for one in sent]


async def test_a_restored_topic_keeps_its_slot_map_and_the_order_of_keys(client, tmp_path):
    await client.admin.create_topic("jobs")
    await client.admin.create_subscription("jobs", "work", kind="queue", ordered_by_key=True)
    await produce_round(client, "jobs", b"old")
    await client.admin.alter_topic("jobs", partitions=3)
    partitions = await produce_round(client, "jobs", b"new")
    assert set(partitions) == {0, 1, 2}
    await create(client, tmp_path)
    await restore(client, tmp_path, {"jobs": "copy"})

    assert await contents(client, "copy") == await contents(client, "jobs")
    assert await produce_round(client, "copy", b"newest") == partitions
    for value in (b"old", b"new", b"newest"):
        pulled = await pull(client, "copy", "work", len(KEYS))
        assert {(one.record.key, one.record.value) for one in pulled} == {(k, value) for k in KEYS}
        assert await client.pull("copy", "work", 1, wait_ms=50) == []
        await client.settle([one.receipt for one in pulled])
