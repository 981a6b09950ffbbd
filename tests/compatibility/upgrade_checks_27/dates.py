"""Records keep their dates, and the delays that count from them."""

from quorumq import RecordOptions

NAME = "dated"
DAY_MS = 86_400_000


async def check(_cluster, client):
    dates_ms = []

    async def send_and_receive(stage):
        await client.send(NAME, b"tomorrow", options=RecordOptions(delay_ms=DAY_MS))
        sent = await client.send(NAME, stage, options=RecordOptions(delay_ms=1, ttl_ms=DAY_MS))
        (one,) = await client.pull(NAME, NAME, 10, wait_ms=20_000)
        assert one.record.value == stage
        await client.settle([one.receipt])
        dates_ms.append(sent.append_time_ms)

    await client.admin.create_topic(NAME, partitions=1, retention_ms=DAY_MS)
    await client.admin.create_subscription(NAME, NAME, kind="queue")
    await client.admin.create_subscription(NAME, "unread", kind="queue")
    await send_and_receive(b"old")
    yield
    await send_and_receive(b"upgraded")
    async with client.reader(NAME, follow=False) as reader:
        stored_ms = [one.append_time_ms async for one in reader if one.value != b"tomorrow"]
    assert stored_ms == dates_ms
