"""Leaderships and replicas move, and nodes leave the cluster and join it again."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import quorumq
from jepsen.cluster import NodeFailed, TestedNode
from jepsen.hosts import CannotRun
from jepsen.nemeses.nemesis import Nemesis
from jepsen.replicas import wait_whole
from quorumq.v1 import admin_pb2

TRANSFER = "transfer-leader"
MOVE = "move-replica"
DRAIN = "drain"  # and take part again
REPLACE = "replace"  # drained, removed, wiped, and taken in as somebody new
INSIST_S = 120.0
_AGAIN_S = 0.5


class NemesisMembership(Nemesis):
    """By the calls that operators use. One that fails because of another fault is written down so;
    at least one has to succeed in a run."""

    targets = (TRANSFER, MOVE, DRAIN, REPLACE)
    lasts_s = (0.0, 1.0)
    _changes = 0
    _succeeded = 0
    _drained: int | None = None
    _removed: int | None = None

    async def inject(self) -> object:
        change = self.draw_target()
        work = {
            TRANSFER: self._transfer,
            MOVE: self._move,
            DRAIN: self._drain,
            REPLACE: self._replace,
        }[change]
        self._changes += 1
        try:
            async with await self.cluster.connect_as_root() as client:
                done = await work(client.admin)
        except quorumq.QuorumqError as error:
            return {"change": change, "error": str(error)}
        self._succeeded += 1
        return {"change": change, "done": done}

    async def heal(self) -> None:
        if self._drained is not None:
            await self._take_back(self.cluster.nodes[self._drained])
            self._drained = self._removed = None
        await wait_whole(self.cluster)

    async def _take_back(self, node: TestedNode) -> None:
        if self._removed is not None and await self._is_gone(node.node_id):
            # What it had is of somebody whom the cluster knows no more.
            node.kill()
            node.wipe()
            node.start()
            await self._insist(lambda admin: _take_in(admin, node))
        else:
            await self.cluster.restart([node.node_id])
            await self._insist(lambda admin: admin.drain_node(node.node_id, cancel=True))

    def close(self) -> None:
        if self._changes and not self._succeeded:
            raise CannotRun(f"none of {self._changes} changes of members was carried out")

    async def _transfer(self, admin: quorumq.Admin) -> object:
        topic = self.random.choice(await admin.list_topics())
        partition = self.random.randrange(topic.config.partitions)
        leader = await admin.transfer_leader(topic.name, partition)
        return {"topic": topic.name, "partition": partition, "leader": leader.node_id}

    async def _move(self, admin: quorumq.Admin) -> object:
        topic = self.random.choice(await admin.list_topics())
        partition = self.random.choice((await admin.describe_topic(topic.name)).partitions)
        holders = sorted(replica.node_id for replica in partition.replicas)
        others = [node_id for node_id in self.cluster.nodes if node_id not in holders]
        if not holders or not others:
            raise quorumq.errors.FailedPrecondition("no node is available for the replica")
        number, source, target = (
            partition.partition,
            self.random.choice(holders),
            self.random.choice(others),
        )
        operation = await admin.move_replica(
            topic.name, number, from_node_id=source, to_node_id=target
        )
        await _end_of(admin, operation)
        return {"topic": topic.name, "partition": number, "from": source, "to": target}

    async def _drain(self, admin: quorumq.Admin) -> object:
        self._drained = self.random.choice(list(self.cluster.nodes))
        await _end_of(admin, await admin.drain_node(self._drained))
        return self._drained

    async def _replace(self, admin: quorumq.Admin) -> object:
        await self._drain(admin)
        assert self._drained is not None
        self.cluster.nodes[self._drained].is_wanted = False  # it may end when it is removed
        self._removed = self._drained
        await _end_of(admin, await admin.remove_node(self._removed))
        return self._removed

    async def _is_gone(self, node_id: int) -> bool:
        """Its removal may have been refused."""
        cluster = await self._insist(lambda admin: admin.get_cluster())
        return node_id not in [node.node_id for node in cluster.nodes]

    async def _insist[T](self, work: Callable[[quorumq.Admin], Awaitable[T]]) -> T:
        """Nodes that start and other faults may be in the way for a while."""
        refusal = ""
        try:
            async with asyncio.timeout(INSIST_S):
                while True:
                    try:
                        async with await self.cluster.connect_as_root() as client:
                            return await work(client.admin)
                    except quorumq.QuorumqError as error:
                        refusal = str(error)
                    await asyncio.sleep(_AGAIN_S)
        except TimeoutError:
            raise NodeFailed(f"after {INSIST_S} s: {refusal}") from None


async def _take_in(admin: quorumq.Admin, node: TestedNode) -> None:
    members = [member.node_id for member in (await admin.get_cluster()).nodes]
    if node.node_id not in members:  # else an earlier call did it, whose answer was lost
        endpoint = str(node.settings["peer_listen"])
        await _end_of(admin, await admin.add_node(node.node_id, endpoint))


async def _end_of(admin: quorumq.Admin, operation: admin_pb2.Operation) -> None:
    """Raises FailedPrecondition when it was given up."""
    async for news in admin.watch_operation(operation.operation_id):
        operation = news
    if operation.state != admin_pb2.OPERATION_STATE_SUCCEEDED:
        raise quorumq.errors.FailedPrecondition(f"the operation ended so: {operation}")


NEMESIS = NemesisMembership
