"""Produces to a simulated cluster, and finds and moves the leaders of its partitions."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field

from cluster.raft.errors import RaftRefused
from cluster.raft.state import RaftOptions
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.errors import QuorumqError, from_status
from quorumq.produce_link import ProduceLink
from quorumq.v1 import messaging_pb2, records_pb2
from quorumq.v1.records_pb2 import Record
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.reading_harness import with_topic


def batch(*values: bytes, key: bytes | None = None, dedup_id: str = "") -> records_pb2.RecordBatch:
    records = [records_pb2.Record(key=key, value=v, dedup_id=dedup_id) for v in values]
    return records_pb2.RecordBatch(
        record_count=len(values), records=records_pb2.RecordList(records=records)
    )


async def produce(
    cluster: SimCluster, node_id: int, timeout_s: float = 10.0, **fields: object
) -> messaging_pb2.ProduceResponse:
    request = messaging_pb2.ProduceRequest(topic="t", **fields)  # type: ignore[arg-type]
    channel = cluster.clients.channel(cluster.nodes[node_id].client_endpoint)
    try:
        return await channel.unary(methods.PRODUCE, request, timeout_s=timeout_s)
    except CallFailed as failure:
        raise from_status(failure.code, failure.details, failure.trailers) from failure


async def stored(cluster: SimCluster, group_id: int) -> list[bytes]:
    """The values, as a leader reads them."""
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    local = cluster.leader(group_id)
    assert local is not None
    values: list[bytes] = []
    while True:
        found = local.store.read(len(values), bytes_max=1 << 30)
        if not found:
            return values
        for one in found:
            parsed = records_pb2.RecordBatch.FromString(one.batch)
            values += [record.value for record in parsed.records.records]


GROUP_ID = 2


Response = messaging_pb2.ProduceStreamResponse


@dataclass
class Stream:
    """`acked`: (number of the request, its records' offsets), as the answers came."""

    link: ProduceLink[messaging_pb2.ProduceStreamRequest, Response]
    sent: int = 0
    answered: int = 0
    acked: list[tuple[int, list[int]]] = field(default_factory=list)

    @classmethod
    def through(cls, node: SimNode) -> Stream:
        def attach_id(
            request: messaging_pb2.ProduceStreamRequest, number: int
        ) -> messaging_pb2.ProduceStreamRequest:
            request.produce.request_id = number
            return request

        channel = node.cluster.clients.channel(node.client_endpoint)
        return cls(
            ProduceLink(
                channel,
                methods.PRODUCE_STREAM,
                attach_id=attach_id,
                id_of=lambda response: response.produced.request_id,
            )
        )

    def send(self, records: records_pb2.RecordBatch) -> None:
        self.sent += 1
        number = self.sent
        request = messaging_pb2.ProduceRequest(topic="t", partition=0, batch=records)

        def done(result: Response | QuorumqError) -> None:
            self.answered += 1
            if isinstance(result, QuorumqError) or result.produced.HasField("error"):
                return
            produced = result.produced
            count = produced.record_count
            offsets = [r.offset for r in produced.results] or [
                produced.base_offset + place for place in range(count)
            ]
            self.acked.append((number, offsets))

        self.link.send(messaging_pb2.ProduceStreamRequest(produce=request), done)

    async def end(self, cluster: SimCluster) -> None:
        await cluster.until(lambda: self.answered == self.sent, "an answer to every request")
        await self.link.close()
        assert self.acked, "a scenario in which nothing is stored shows nothing"
        assert self.acked == sorted(self.acked), "answers of one partition come in order"
        offsets = [offset for _, of_request in self.acked for offset in of_request]
        assert offsets == sorted(set(offsets)), self.acked


def leading(cluster: SimCluster) -> SimNode:
    leader = cluster.leader(GROUP_ID)
    for node in cluster.nodes.values():
        if node.broker is not None and node.broker.replicas.get(GROUP_ID) is leader:
            return node
    raise AssertionError("no node leads")


async def successor(cluster: SimCluster, former: SimNode) -> SimNode:
    def found() -> bool:
        return cluster.leader(GROUP_ID) is not None and leading(cluster) is not former

    await cluster.until(found, "another leader")
    return leading(cluster)


@with_topic.extend
async def with_leader(cluster):
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    yield cluster


def play_throttled(scenario) -> None:
    """A partition takes three commands of 1,000 bytes that are not committed, and no fourth."""
    with_leader.run(scenario, broker={"raft": RaftOptions(uncommitted_bytes_max=2_500)})


def mixed(*names: str) -> records_pb2.RecordBatch:
    """Records with dedup ids, but for those whose name begins with `plain`."""
    records = [
        records_pb2.Record(
            value=name.encode() + bytes(1_000), dedup_id="" if name.startswith("plain") else name
        )
        for name in names
    ]
    return records_pb2.RecordBatch(
        record_count=len(records), records=records_pb2.RecordList(records=records)
    )


async def lead(cluster: SimCluster, group_id: int, *, node_id: int) -> None:
    """Returns when the node leads the group."""

    def is_led() -> bool:
        broker = cluster.nodes[node_id].broker
        wanted = broker.replicas.get(group_id) if broker is not None else None
        leader = cluster.leader(group_id)
        if leader is None or wanted is None or leader is wanted:
            return leader is not None and leader is wanted
        with contextlib.suppress(RaftRefused):  # it is under way, or the other is not far enough
            leader.group.transfer_leadership(wanted.group.replica_id)
        return False

    await cluster.until(is_led, f"node {node_id} leading group {group_id}")


def identity(producer_id: int, epoch: int, sequence: int) -> messaging_pb2.ProducerIdentity:
    return messaging_pb2.ProducerIdentity(
        producer_id=producer_id, epoch=epoch, base_sequence=sequence
    )


async def opened(
    cluster: SimCluster, node_id: int, *, name: str | None = None
) -> messaging_pb2.OpenProducerResponse:
    channel = cluster.clients.channel(cluster.nodes[node_id].client_endpoint)
    request = messaging_pb2.OpenProducerRequest(name=name, topics=["t"])
    return await channel.unary(methods.OPEN_PRODUCER, request, timeout_s=5.0)


def named(names, **fields):
    """A name is the value and the id of its record. Capital letters have no id."""
    return [Record(value=n.encode(), dedup_id="" if n.isupper() else n, **fields) for n in names]
