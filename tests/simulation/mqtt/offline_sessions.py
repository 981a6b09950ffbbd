"""Creates persistent sessions whose clients are offline."""


async def offline(cluster, client_id, *filters, node_id=1, **options):
    client = await cluster.resume(client_id, node_id, **options)
    for one in filters:
        assert await client.subscribe(one) == 1
    await client.disconnect()
