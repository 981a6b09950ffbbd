"""Records that a plain stub pipelines on one stream, without identity: what is acknowledged is
stored once and in the order of sending, whatever happens to leaders meanwhile. The shortest courses
of events that once broke this; random ones are played by brokers.py."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

import pytest

from cluster.raft.state import RaftOptions
from node.base.rpc.produce_request import received_call
from node.log.produce.send_queue import SENT_AT_ONCE_MAX
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.produce_link import ProduceLink
from quorumq.v1 import messaging_pb2, records_pb2
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.produce.test_producing import batch, stored
from tests.simulation.reading_harness import with_topic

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


@pytest.mark.longer
@with_topic
async def test_nothing_is_sent_past_what_a_deposed_leader_has_not_resolved(cluster: SimCluster):
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    former = leading(cluster)
    stream = Stream.through(former)
    stream.send(batch(b"before"))
    await cluster.until(lambda: stream.acked, "an acknowledgement")
    cluster.network.isolate(former.node_id, cluster.nodes)
    stream.send(batch(b"proposed by the old leader"))
    await successor(cluster, former)
    cluster.network.heal()
    for _ in range(100):
        stream.send(batch(b"sent after it"))
        await asyncio.sleep(0.001)
    await stream.end(cluster)
    assert len(stream.acked) == 102


@pytest.mark.longer
def test_what_comes_early_to_a_new_leader_is_not_overtaken_when_it_is_ready() -> None:
    """Followers hear of a leader before it has applied its first entry and may serve."""

    async def scenario(cluster: SimCluster) -> None:
        await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
        former = leading(cluster)
        other = next(node for node in cluster.nodes.values() if node is not former)
        stream = Stream.through(other)
        stream.send(batch(b"before"))
        await cluster.until(lambda: stream.acked, "an acknowledgement")
        await former.crash()
        for _ in range(1_000):
            stream.send(batch(b"x"))
            await asyncio.sleep(0.001)
        former.start()
        await stream.end(cluster)

    for seed in range(5):
        with_topic.run(scenario, seed=seed)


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


@pytest.mark.longer
def test_a_request_that_is_throttled_midway_is_not_overtaken() -> None:
    async def scenario(cluster: SimCluster) -> None:
        stream = Stream.through(leading(cluster))
        for number in range(60):
            stream.send(batch(bytes(1_000)))  # makes room when it is committed
            stream.send(mixed(f"a{number}", f"b{number}", f"c{number}", f"d{number}"))
            await asyncio.sleep(cluster.random.uniform(0.0, 0.006))
            stream.send(batch(b"fits where the rest does not"))
            await cluster.until(lambda: stream.answered == stream.sent, "an answer to each")
        await stream.end(cluster)
        assert len(await stored(cluster, GROUP_ID)) == 360

    play_throttled(scenario)


@pytest.mark.longer
def test_what_is_stored_of_a_request_is_not_stored_again_with_the_rest() -> None:
    """Its leader is cut off between two commands of one request."""

    async def scenario(cluster: SimCluster) -> None:
        former = leading(cluster)
        local = cluster.leader(GROUP_ID)
        assert local is not None
        cut_off = asyncio.Event()

        def cut_off_now() -> None:
            if not cut_off.is_set():
                cluster.network.isolate(former.node_id, cluster.nodes)
                cut_off.set()

        local.store.listeners.append(cut_off_now)  # called when the first record is stored
        stream = Stream.through(former)
        stream.send(mixed("plain", "a", "b", "c", "d"))
        await cut_off.wait()
        await successor(cluster, former)
        cluster.network.heal()
        await stream.end(cluster)
        values = [value.rstrip(b"\0") for value in await stored(cluster, GROUP_ID)]
        assert values == [b"plain", b"a", b"b", b"c", b"d"]

    play_throttled(scenario)


def test_many_commands_go_to_the_log_in_slices(monkeypatch) -> None:
    """Other work has its turn between them, and order stays."""
    monkeypatch.setattr("node.log.produce.batch.COMMAND_RECORDS_MAX", 1)

    class Untimed:
        restricted_user = ""

        def time_remaining(self) -> None:
            return None

    async def scenario(cluster: SimCluster) -> None:
        await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
        local = cluster.leader(GROUP_ID)
        assert local is not None
        ids = [f"{number}" for number in range(3 * SENT_AT_ONCE_MAX)]
        records = [records_pb2.Record(value=one.encode(), dedup_id=one) for one in ids]
        many = records_pb2.RecordBatch(
            record_count=len(ids), records=records_pb2.RecordList(records=records)
        )
        # Not by the network: then it is in the log before time goes on, turn by turn.
        function = leading(cluster).services.handlers()[methods.PRODUCE.path].function
        answers = []
        for sent in (many, batch(b"later")):
            request = messaging_pb2.ProduceRequest(topic="t", partition=0, batch=sent)
            received = received_call(request.SerializeToString())
            answers.append(asyncio.ensure_future(function(received, Untimed())))
        taken = []
        while sum(taken) <= len(ids):
            before = local.group.last_index
            await asyncio.sleep(0)  # one turn of the loop
            taken.append(local.group.last_index - before)
        assert max(taken) <= SENT_AT_ONCE_MAX
        counts = [answer.record_count for answer in await asyncio.gather(*answers)]
        assert counts == [len(ids), 1]
        assert await stored(cluster, GROUP_ID) == [one.encode() for one in [*ids, "later"]]

    with_leader.run(scenario)
