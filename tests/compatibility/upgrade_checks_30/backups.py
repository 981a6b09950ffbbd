"""A backup succeeds during the upgrade, and says so if it could not pause the consumers."""

from node.cli.backup.calls import BackupCalls
from node.cli.backup.create import BackupCreation
from node.cli.backup.transfer import Pace, TransferProgress
from quorumq import connect
from tests.integration.backups import produce
from tests.simulation.backup.harness import DictStore


async def _warnings_of_backup(node):
    async with await connect(node.client_endpoint) as client:
        creation = BackupCreation(BackupCalls(client), DictStore(), Pace(0), TransferProgress())
        backup = await creation.run()
    records = {topic.name: topic.records for topic in backup.topics}
    assert records["default/backed-up"] == 30
    return creation.warnings


async def check(cluster, client):
    await client.admin.create_topic("backed-up", partitions=3)
    await produce(client, "backed-up", [b"record"] * 30)
    yield
    for node_id in (1, 2):
        (warning,) = await _warnings_of_backup(cluster.nodes[node_id])
        assert "take another one after the upgrade" in warning
    yield
    assert await _warnings_of_backup(cluster.nodes[3]) == []
