"""The console sends a key to the partition that holds it, and sets a topic's key hash."""

import pytest

from quorumq.partitioner import kafka_partition_of, librdkafka_partition_of
from quorumq.v1.admin_pb2 import KEY_HASH_CRC32

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]
KEYS = [b"customer-%d" % number for number in range(20)]


async def test_a_tombstone_follows_the_stored_keys_and_then_the_setting(console, client):
    key = next(one for one in KEYS if kafka_partition_of(one, 3) != librdkafka_partition_of(one, 3))
    await client.admin.create_topic("customers", partitions=3)
    async with client.producer("customers", kafka_key_hash=True) as producer:
        for one in KEYS:
            producer.send(b"old", key=one)

    async def erase():
        """Returns the partitions of all tombstones."""
        await console.press("Publish record")
        await console.dialog.get_by_label("Format").select_option("tombstone")
        await console.submit("Publish", {"Key": key.decode()})
        reader = client.reader("customers", follow=False)
        return {record.partition async for record in reader if record.value is None}

    await console.open("topics/customers/records")
    assert await erase() == {kafka_partition_of(key, 3)}

    await console.press("Edit")
    await console.dialog.locator("summary").click()
    await console.dialog.get_by_label("Key hash").select_option("KEY_HASH_CRC32")
    await console.submit("Save", {})
    assert (await client.admin.describe_topic("customers")).topic.config.key_hash == KEY_HASH_CRC32
    assert await erase() == {kafka_partition_of(key, 3), librdkafka_partition_of(key, 3)}
