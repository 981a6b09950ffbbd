"""A topic of the release can become a stream queue."""


async def check(cluster, client):
    await client.admin.create_topic("history")
    await client.send("history", b"old")
    yield
    assert (await client.routing.declare_queue("history", stream=True)).queue.ready_messages == 1
