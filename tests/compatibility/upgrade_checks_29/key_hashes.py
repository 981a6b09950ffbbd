"""The old release's topic can get a key hash, and an open producer then follows."""

from quorumq.partitioner import kafka_partition_of

KEYS = [b"customer-%d" % number for number in range(12)]


async def check(cluster, client):
    await client.admin.create_topic("hashed", partitions=2)
    yield

    async with client.producer("hashed") as producer:
        await client.admin.alter_topic("hashed", key_hash="KEY_HASH_MURMUR2")
        for key in KEYS:
            assert (await producer.send(b"", key=key)).partition == kafka_partition_of(key, 2)
