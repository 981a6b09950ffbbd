"""Creates shared topics that hold records."""

from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin_harness import produce
from tests.simulation.coordinator.harness import Client


async def create_filled(cluster, *names):
    await Client(cluster).topics(*names, placement=pb.PLACEMENT_SHARED)
    for name in names:
        await produce(cluster, name, 0, name.encode())
