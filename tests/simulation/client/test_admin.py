"""The Python library administers topics of simulated brokers."""

import pytest

from quorumq import errors
from tests.simulation.client.test_reader import as_client


@pytest.mark.longer
@as_client
async def test_topics_from_creation_to_deletion(client):
    created = await client.admin.create_topic("t", partitions=3)
    assert created.name == "default/t"
    assert (await client.admin.create_topic("t", partitions=3)).topic_id == created.topic_id
    with pytest.raises(errors.AlreadyExists):
        await client.admin.create_topic("t", partitions=4)
    async with client.producer("t") as producer:
        await producer.send_and_wait(b"value", key=b"key", partition=1)
    record = await client.admin.get_record("t", 1, 0)
    assert (record.key, record.value, record.offset) == (b"key", b"value", 0)
    with pytest.raises(errors.OffsetOutOfRange):
        await client.admin.get_record("t", 1, 1)
    ends = await client.admin.list_offsets("t", {0: "latest", 1: "latest"})
    assert {partition: result.offset for partition, result in ends.items()} == {0: 0, 1: 1}
    metadata = await client.admin.metadata("t", "nothing")
    assert [topic.HasField("error") for topic in metadata.topics] == [False, True]
    await client.admin.delete_topic("t")
    with pytest.raises(errors.TopicNotFound):
        await client.admin.delete_topic("t")
    with pytest.raises(errors.TopicNotFound):
        await client.producer("t").start()


@as_client
async def test_a_record_that_is_gone(client):
    await client.admin.create_topic("t", partitions=1)
    async with client.producer("t", compression="zstd") as producer:
        for number in range(3):
            producer.send(b"%d" % number * 100)
    await client.admin.delete_records("t", {0: 2})
    with pytest.raises(errors.RecordNotFound):
        await client.admin.get_record("t", 0, 1)
    assert (await client.admin.get_record("t", 0, 2)).value == b"2" * 100
