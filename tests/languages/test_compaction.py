"""Readers and consumers handle the gaps and tombstones of a compacted topic."""

from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from tests.integration.watching import until_none
from tests.languages.steps import in_parallel, read, receive, settle, until_drained

# One batch. Compaction removes its first record, and others singly and in a run.
SENT = [(key.encode(), None if key == "d" else b"%d" % at) for at, key in enumerate("abacddecca")]
KEPT = [(offset, *SENT[offset]) for offset in (1, 5, 6, 8, 9)]


def rows(records):
    return [(record["offset"], record["key"], record["value"]) for record in records]


async def consume_in_two_sessions(library, subscription):
    for expected in (KEPT[:2], KEPT[2:]):
        consumer = await library.consumer(subscription=subscription)
        records = [await receive(consumer) for _ in expected]
        assert rows(records) == expected
        for record in records:
            await settle(consumer, record)
        await consumer.call("close")


async def test_only_the_remaining_records_are_read_and_consumed(libraries, observer):
    async def scenario(library):
        await library.create_topic(tombstone_retention_ms=3_600_000)
        sent = [{"key": key, "value": value} for key, value in SENT]
        await library.produce(sent, linger_ms=200)
        compacting = TopicConfig(compaction=True, compaction_lag_ms=1)
        await library.admin("alter_topic", config=compacting, allow_data_loss=True)
        config = (await observer.admin.describe_topic(library.topic)).topic.config
        assert (config.compaction_lag_ms, config.tombstone_retention_ms) == (1, 3_600_000)

        async def uncompacted():
            found = rows(await library.read_all())
            return None if found == KEPT else found

        await until_none(uncompacted)
        reader = await library.open("reader", start={"offset": 2})
        assert rows(await read(reader, 2)) == KEPT[1:3]
        assert (await reader.call("positions"))["positions"] == {"0": 8}

        await library.subscribe("queue")
        await consume_in_two_sessions(library, "workers")
        await until_drained(observer, library.topic)
        stream = SubscriptionConfig(kind="SUBSCRIPTION_KIND_STREAM")
        await library.admin(
            "create_subscription", subscription="stream", config=stream, start="earliest"
        )
        await consume_in_two_sessions(library, "stream")
        assert (await observer.admin.positions(library.topic, "stream"))[0].position == len(SENT)

    await in_parallel(libraries, scenario)
