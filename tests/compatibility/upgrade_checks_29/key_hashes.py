"""A topic gets a key hash only once all nodes obey it, and an open producer then follows."""

import pytest

from node.cli.messages.key_partitions import with_chosen_hash
from quorumq.errors import FeatureNotEnabled
from quorumq.partitioner import kafka_partition_of

KEYS = [b"customer-%d" % number for number in range(12)]


async def check(cluster, client):
    await client.admin.create_topic("hashed", partitions=2)
    yield

    assert (await with_chosen_hash(client, "hashed")).partition_count == 2
    with pytest.raises(FeatureNotEnabled):
        await client.admin.alter_topic("hashed", key_hash="KEY_HASH_MURMUR2")
    yield

    async with client.producer("hashed") as producer:
        await client.admin.alter_topic("hashed", key_hash="KEY_HASH_MURMUR2")
        for key in KEYS:
            assert (await producer.send(b"", key=key)).partition == kafka_partition_of(key, 2)
