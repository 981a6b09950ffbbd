"""Writes to one partition through faults, and checks what its replicas hold."""

from __future__ import annotations

import asyncio

from cluster.errors import ProposalLost, ProposalOutcomeUnknown
from cluster.raft.errors import RaftRefused
from node.partition.commands import (
    Append,
    Appended,
    ProducerSequence,
)
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated


class Writer:
    """One idempotent producer of one partition at the level of commands: it repeats a batch, with
    its sequence, until the partition says where it is."""

    def __init__(self, cluster: SimCluster, group_id: int, producer_id: int) -> None:
        self.cluster = cluster
        self.group_id = group_id
        self.producer_id = producer_id
        self.acked: list[tuple[int, bytes]] = []  # (offset, body)

    async def write(self, count: int) -> None:
        for sequence in range(count):
            body = b"%d:%d" % (self.producer_id, sequence)
            reply = await self._until_known(body, sequence)
            self.acked.append((reply.base_offset, body))

    async def _until_known(self, body: bytes, sequence: int) -> Appended:
        while True:
            local = self.cluster.leader(self.group_id)
            if local is not None:
                producer = ProducerSequence(self.producer_id, 1, sequence)
                command = Append(local.store.stamp(), body, 1, producer)
                try:
                    future = local.group.propose(codec.encode_append(command), command)
                    reply = await asyncio.wait_for(future, 2.0)
                    assert isinstance(reply, Appended), f"{reply}"
                    return reply
                except RaftRefused, ProposalLost, ProposalOutcomeUnknown, TimeoutError:
                    pass
            await asyncio.sleep(0.02)


def first_group(cluster: SimCluster, topic: str) -> int:
    row = cluster.brokers()[0].controller.catalog.topic_by_name(topic)
    assert row is not None
    return row.group_ids[0]


@simulated.extend
async def with_partition(cluster: SimCluster):
    """Three nodes and the only group of a topic."""
    await cluster.create_topic("default/t", partitions=1)
    yield cluster, first_group(cluster, "default/t")


def state_of(local: LocalReplica) -> dict[bytes, object]:
    """What the next checkpoint would hold, and the record index. Ends the scenario: the machine
    counts as saved after it."""
    state: dict[bytes, object] = dict(local.group.snapshots.segments())
    state[b"index"] = list(local.store.index.rows(local.store.machine.first_offset))
    for name, data in local.store.freeze().changed_segments():
        if data is None:
            state.pop(name, None)
        else:
            state[name] = data
    return state


async def agreed(cluster: SimCluster, group_id: int, copies: int = 3) -> None:
    """The group is led, all replicas have applied the same, and hold equal state to the byte (rule
    R15). Equal logs alone are not enough: between two leaders they may be equal as well."""

    def together() -> bool:
        replicas = cluster.replicas(group_id)
        last = {local.group.last_index for local in replicas}
        applied = {local.group.applied_index for local in replicas}
        equal = len(replicas) == copies and len(last) == 1 and applied == last
        return equal and cluster.leader(group_id) is not None

    await cluster.until(together, "replicas that agree")
    states = [state_of(local) for local in cluster.replicas(group_id)]
    assert all(state == states[0] for state in states)


def stored(cluster: SimCluster, group_id: int) -> list[tuple[int, bytes]]:
    local = cluster.leader(group_id)
    assert local is not None
    found, offset = [], 0
    while batches := local.store.read(offset, bytes_max=1 << 20):
        found += [(batch.row.base_offset, bytes(batch.batch)) for batch in batches]
        offset = batches[-1].row.next_offset
    return found


def check_exactly_once(cluster: SimCluster, group_id: int, writers: list[Writer]) -> None:
    """Every acknowledged record is there, once, where its answer said, and nothing else is."""
    records = stored(cluster, group_id)
    assert [offset for offset, _ in records] == list(range(len(records)))
    assert sorted(records) == sorted(pair for writer in writers for pair in writer.acked)
