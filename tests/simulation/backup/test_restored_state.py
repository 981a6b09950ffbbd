"""A restore brings back what other features store, also if it changes during the backup."""

import asyncio
import re

import pytest

from node.api.auth.options import AuthMode
from node.cli.backup.calls import BackupCalls
from node.cli.backup.create import BackupCreation
from node.cli.backup.restore import BackupRestore
from node.cli.backup.transfer import Pace, TransferProgress
from node.protocols.amqp import methods as m
from node.v1 import backup_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.integration.backups import contents, produce, values
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.test_server_named_queues import WILDCARD, Teams
from tests.simulation.api.secured import root
from tests.simulation.backup.harness import DictStore, drain, is_release, once, with_backups


@pytest.mark.longer
def test_ids_that_share_an_entry_are_restored_without_their_repeats():
    async def publish(client, ids):
        records = [Record(value=one.encode(), subject="jobs", dedup_id=one) for one in ids]
        results = await client.routing.publish_many("", records)
        assert not any(result.HasField("error") for result in results)

    async def scenario(scene):
        await scene.client.routing.declare_queue("jobs")
        await asyncio.gather(*(publish(scene.client, ids) for ids in ("abc", "bdae", "efc")))
        before = await contents(scene.client, "jobs")
        assert sorted(record[2] for record in before) == [one.encode() for one in "abcdef"]
        await scene.create()
        async with scene.restored() as client:
            assert await contents(client, "jobs") == before
            await publish(client, "fagd")
            assert await drain(client, "jobs") == [*(record[2] for record in before), b"g"]

    with_backups.run(scenario)


class RootCalls(BackupCalls):
    """Calls a node's API with the root token."""

    def __init__(self, api):
        self._api = api

    async def call(self, method, request):
        name = re.sub(r"(?<=.)(?=[A-Z])", "_", type(request).__name__.removesuffix("Request"))
        return await getattr(self._api.backup, name.lower())(request, root())


@with_amqp(nodes=1, auth=AuthMode.REQUIRED)
async def test_a_server_named_queue_keeps_its_owner(cluster):
    teams = Teams(cluster)
    billing = await teams.user("billing", WILDCARD)
    shop = await teams.user("shop", WILDCARD)
    channel = await teams.channel("billing")
    name = (await channel.declare(durable=True)).queue
    calls, store = RootCalls(teams.manage), DictStore()
    transfer = {"pace": Pace(0), "progress": TransferProgress()}
    backup = await BackupCreation(calls, store, **transfer).run()
    await channel.call(m.QueueDelete(queue=name))
    assert await teams.listed(billing) == []
    options = {"names": {}, "replication_factor": None, "clears_retention": False}
    await BackupRestore(calls, store, backup, **options, **transfer).run()
    assert (await teams.listed(billing), await teams.listed(shop)) == ([name], [])


@pytest.mark.longer
@pytest.mark.parametrize("compaction", [False, True])
@with_backups
async def test_the_last_capture_keeps_records_that_are_removed_before_its_copy(
    scene, *, compaction
):
    client = scene.client
    await client.admin.create_topic("t", compaction=compaction)
    await produce(client, "t", [b"first"], key=b"k")

    async def grow():
        await produce(client, "t", [b"second"], key=b"other")
        await client.admin.alter_topic("t", partitions=2, allow_data_loss=True)
        has_grown.set()

    async def remove():
        await produce(client, "t", [b"third"], key=b"other", partition=0)
        if not compaction:
            await client.admin.delete_records("t", {0: 2})
        await asyncio.sleep(30)  # Virtual time, for several retention checks.
        assert b"second" not in await values(client, "t")

    has_grown = asyncio.Event()
    hooks = (
        once(lambda r: has_grown.is_set() and isinstance(r, pb.ExportStateRequest), remove),
        once(is_release, grow),
    )

    async def hook(request):
        for one in hooks:
            await one(request)

    await scene.create(hook)
    assert b"third" in await values(client, "t")
    async with scene.restored() as restored:
        assert await values(restored, "t") == [b"first", b"second"]
