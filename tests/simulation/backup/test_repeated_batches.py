"""Sends a restored partition batches that overlap those it has, as a resumed restore can."""

from node.base.rpc.backup_methods import IMPORT_PARTITION
from node.cli.backup.calls import BackupCalls
from node.v1 import backup_pb2 as pb
from tests.integration.backups import produce
from tests.simulation.backup.harness import with_backups


@with_backups
async def test_a_restore_stores_the_remainder_of_an_overlapping_empty_batch(scene):
    ends = []

    async def send_empty_batches(request):
        if isinstance(request, pb.ImportPartitionRequest) and not ends:
            for count in (2, 5, 3):
                page = pb.BackupBatches(batches=[pb.BackupBatch(record_count=count)])
                empty = pb.ImportPartitionRequest(place=request.place)
                empty.batches = page.SerializeToString()
                response = await BackupCalls(scene.client).call(IMPORT_PARTITION, empty)
                ends.append(response.next_offset)

    await scene.client.admin.create_topic("events")
    await produce(scene.client, "events", [b"x"] * 5)
    await scene.create()
    await scene.restore(scene.client, {"events": "copy"}, send_empty_batches)
    assert ends == [2, 5, 5]
