"""Uses schedules on real nodes, through the command line and the blocking client."""

import asyncio

from node.cli.framework import failures
from quorumq import blocking
from tests.integration.command import quorumq
from tests.integration.metrics import metrics
from tests.simulation.schedules.harness import listed, read


async def test_the_command_line_creates_lists_and_cancels(cluster, client):
    await client.admin.create_topic("shop/ticks")
    create = ("schedule", "create", "-", "--topic", "shop/ticks", "--id", "tick", "--period", "1h")
    for existed in (False, True):
        created = await quorumq(cluster, *create, "--key", "k", "-o", "json", given=b"\xff\n")
        assert created.json["already_existed"] is existed, created
    assert (await quorumq(cluster, *create)).code == failures.REFUSED
    assert (await quorumq(cluster, "schedule", "create", "v")).code == failures.USAGE
    await listed(client, lambda found: found[0].published_count)
    assert [(one.key, one.value) for one in await read(client, "shop/ticks")] == [(b"k", b"\xff\n")]
    assert "every 1h" in (await quorumq(cluster, "schedule", "list")).out
    reported = [await metrics(node) for node in cluster.nodes.values()]
    assert sum(one["quorumq_schedules"] for one in reported) == 1
    cancel = ("schedule", "cancel", "tick", "--namespace", "shop")
    assert (await quorumq(cluster, *cancel)).code == failures.OK
    assert (await quorumq(cluster, *cancel)).code == failures.NOT_FOUND

    def without_asyncio():
        with blocking.connect(cluster.servers) as plain:
            plain.schedules.create_schedule(
                b"", topic="shop/ticks", cron="0 9 1 1 *", time_zone="Asia/Tokyo"
            )
            (info,) = plain.schedules.list_schedules(namespace="shop")
            assert info.next_at_ms % 86_400_000 == 0
            assert plain.schedules.cancel_schedule(info.schedule_id, namespace="shop")

    await asyncio.to_thread(without_asyncio)
