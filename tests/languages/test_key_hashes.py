"""Producers obey the key hash of their topic, and follow a change of it."""

from zlib import crc32

from quorumq.partitioner import kafka_partition_of
from tests.languages.steps import in_parallel, store

KEYS = [b"customer-%d" % number for number in range(30)]


async def test_a_producer_obeys_the_key_hash_and_follows_a_change(libraries, observer):
    async def scenario(library):
        async def partitions():
            results = await store(producer, [{"key": key, "value": b""} for key in KEYS])
            return [result["partition"] for result in results]

        await library.create_topic(2, key_hash="KEY_HASH_MURMUR2")
        producer = await library.open("producer")
        assert await partitions() == [kafka_partition_of(key, 2) for key in KEYS]
        await observer.admin.alter_topic(library.topic, partitions=3)
        assert await partitions() == [kafka_partition_of(key, 3) for key in KEYS]
        await observer.admin.alter_topic(library.topic, key_hash="KEY_HASH_CRC32")
        assert await partitions() == [crc32(key) % 3 for key in KEYS]

    await in_parallel(libraries, scenario)


async def test_tombstones_follow_the_stored_keys_also_after_a_growth(libraries, observer):
    async def scenario(library):
        async def partitions():
            results = await store(producer, [{"key": key, "value": None} for key in KEYS])
            return [result["partition"] for result in results]

        await library.create_topic(2)
        async with observer.producer(library.topic, kafka_key_hash=True) as like_java:
            for key in KEYS:
                like_java.send(b"", key=key)
        producer = await library.open("producer")
        assert await partitions() == [kafka_partition_of(key, 2) for key in KEYS]
        await observer.admin.alter_topic(library.topic, partitions=3)
        assert await partitions() == [kafka_partition_of(key, 3) for key in KEYS]

    await in_parallel(libraries, scenario)


async def test_a_record_without_a_key_goes_by_its_message_group(libraries, observer):
    def member_of(group, **fields):
        header = {"name": "JMSXGroupID", "type": "string", "value": group.decode()}
        return {"value": b"", "headers": [header], **fields}

    async def scenario(library):
        async def partitions(records):
            return [result["partition"] for result in await store(producer, records)]

        await library.create_topic(2, key_hash="KEY_HASH_CRC32")
        producer = await library.open("producer")
        for count in (2, 3):  # After the growth, the producer routes its batches again.
            await observer.admin.alter_topic(library.topic, partitions=count)
            records = [member_of(group) for group in KEYS]
            records += [member_of(group, dedup_id=f"{count} {group}") for group in KEYS]
            records += [member_of(group, partition=1) for group in KEYS]
            records += [member_of(b"other", key=key) for key in KEYS]
            hashed = [crc32(key) % count for key in KEYS]
            assert await partitions(records) == [*hashed, *hashed, *[1] * len(KEYS), *hashed]

    await in_parallel(libraries, scenario)
