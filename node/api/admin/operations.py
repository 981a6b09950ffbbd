"""Implements the calls that start, watch and cancel long-running operations.

Each worker process is a *member* of the cluster. A node's first worker has the node's id, and its
other workers have that id as their `parent_id`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from cluster.api import Cluster, PeerError, RecoveryRefused
from cluster.controller import commands as c
from cluster.controller.model import (
    CONTROLLER_GROUP_ID,
    EMPTYING,
    NODE_ID_MAX,
    Member,
    MemberState,
    Operation,
    OperationKind,
    OperationState,
)
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.rpc.paging import after_of, page_size, token_of
from node.log.placement.dedication import dedicate
from node.log.placement.pending_replication import PendingReplication
from node.store.metadata.catalog_access import CatalogAccess, found
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.public_rows import operation_message
from node.store.metadata.shared.moving import refuse_replica_change
from quorumq.v1 import admin_pb2 as pb

WAIT_MS_MAX = 60_000
_HELLO_TIMEOUT_S = 2.0
_CANCELLABLE = (*EMPTYING, OperationKind.REDRIVE)


@dataclass(eq=False, repr=False)
class AdminOperations:
    """Validates requests and records them as operations in the catalog, to run in the background.

    `leader_view` returns the cluster as the controller's leader sees it.
    """

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    leader_view: Callable[[Deadline], Awaitable[pb.GetClusterResponse]]
    replication: PendingReplication

    # --- nodes -----------------------------------------------------------------------------------

    async def add_node(self, request: pb.AddNodeRequest, call: Call) -> pb.AddNodeResponse:
        """Asks the node for its identity, and registers it unless it has registered itself."""
        deadline = Deadline.of(call)
        check_within("node_id", request.node_id, 1, NODE_ID_MAX)
        await self.access.current(deadline)
        member = self.access.catalog.member(request.node_id)
        announced = await self._hello(request, member, deadline)
        if announced is not None:
            if member is not None and member.incarnation != announced.incarnation:
                self._refuse_another(member)
            register = c.RegisterMember(member=announced)
            await self.access.command(lambda: register, c.MemberRegistered, deadline)
        return pb.AddNodeResponse(operation=await self._fill(request.node_id, deadline))

    async def _fill(self, node_id: int, deadline: Deadline) -> pb.Operation:
        """Starts the operation that gives a node its share of the replicas."""
        # The operation waits only for the replicas that topics are known to lack.
        await self.replication.raise_due(deadline)
        start = c.StartOperation(kind=OperationKind.ADD_NODE, node_id=node_id)
        return await self.start(start, deadline)

    async def _hello(
        self, request: pb.AddNodeRequest, member: Member | None, deadline: Deadline
    ) -> c.Announcement | None:
        """Returns the identity of the node at the endpoint, or None if that is a member which does
        not answer. Raises RequestRefused BAD_REQUEST."""
        endpoint = request.peer_endpoint
        if not endpoint:
            raise bad_request("peer_endpoint", "is empty")
        timeout_s = min(_HELLO_TIMEOUT_S, deadline.left_s())
        try:
            announced = await self.cluster.greet(endpoint, timeout_s=timeout_s)
        except PeerError as error:
            if member is not None and member.peer_endpoint == endpoint:
                return None  # the operation shows that it waits for the node
            raise bad_request("peer_endpoint", f"no node answers at {endpoint}: {error}") from error
        except ValueError as error:
            raise bad_request("peer_endpoint", f"what answers at {endpoint} is {error}") from error
        if announced.parent_id:
            text = f"{endpoint} is a worker of node {announced.parent_id}"
            raise bad_request("peer_endpoint", text)
        if announced.node_id != request.node_id:
            raise bad_request("peer_endpoint", f"{endpoint} is node {announced.node_id}")
        return announced

    def _refuse_another(self, member: Member) -> None:
        """Raises ALREADY_EXISTS if the member is alive, because the new node then has a duplicate
        id. A silent member may be the same node with a new disk."""
        workers = self.access.catalog.workers_of(member.node_id)
        if any(self.cluster.is_alive(worker.node_id) for worker in workers):
            text = f"node {member.node_id} is at {member.peer_endpoint} and alive"
            raise RequestRefused("ALREADY_EXISTS", text)

    async def drain_node(self, request: pb.DrainNodeRequest, call: Call) -> pb.DrainNodeResponse:
        deadline = Deadline.of(call)
        check_within("node_id", request.node_id, 1, NODE_ID_MAX)
        if request.cancel:
            return pb.DrainNodeResponse(operation=await self._cancel(request.node_id, deadline))
        start = c.StartOperation(kind=OperationKind.DRAIN_NODE, node_id=request.node_id)
        return pb.DrainNodeResponse(operation=await self.start(start, deadline))

    async def _cancel(self, node_id: int, deadline: Deadline) -> pb.Operation:
        """Returns a node to service. If it was removed already, only the operation ends.

        The result is the cancelled operation or, if the drain was complete, the one that refills
        the node. Raises RequestRefused NODE_NOT_FOUND or OPERATION_CONFLICT.
        """
        await self.access.current(deadline)
        await self.access.command(lambda: self._cancel_command(node_id), c.Done, deadline)
        last = self._last_emptying(node_id)
        if last is None or last.state != OperationState.CANCELLED:
            return await self._fill(node_id, deadline)
        await self._refill(node_id, deadline)
        return operation_message(last)

    async def _refill(self, node_id: int, deadline: Deadline) -> None:
        """Makes up for the replicas that a cancelled drain or removal has moved away."""
        member = self.access.catalog.member(node_id)
        if member is not None and member.state == MemberState.ACTIVE and not member.parent_id:
            await self._fill(node_id, deadline)

    def _cancel_command(self, node_id: int) -> c.CatalogCommand:
        last = self._last_emptying(node_id)
        if last is not None and last.state in (OperationState.RUNNING, OperationState.CANCELLED):
            return c.FinishOperation(operation_id=last.operation_id, state=OperationState.CANCELLED)
        member = self._member(node_id)
        # An active node that was drained may come from an attempt that ended before the refill.
        if member.state == MemberState.ACTIVE and last is None:
            raise RequestRefused("OPERATION_CONFLICT", f"node {node_id} is not drained")
        return c.SetMemberState(node_id=node_id, state=MemberState.ACTIVE)

    def _last_emptying(self, node_id: int) -> Operation | None:
        """Returns the latest drain or removal of the node."""
        rows = reversed(self.access.catalog.operations())
        return next((row for row in rows if row.kind in EMPTYING and row.node_id == node_id), None)

    async def remove_node(self, request: pb.RemoveNodeRequest, call: Call) -> pb.RemoveNodeResponse:
        """Removes a drained node once it holds nothing, and a dead or forced one at once.

        The operation waits until its replicas are rebuilt elsewhere. Without `force`, a node counts
        as dead only after a long silence, and if no partition loses its majority.
        """
        deadline = Deadline.of(call)
        node_id = request.node_id
        force = request.force
        check_within("node_id", node_id, 1, NODE_ID_MAX)
        await self.access.current(deadline)
        member = self.access.catalog.member(node_id)
        if not force and member is not None and member.parent_id:
            raise RequestRefused(
                "OPERATION_CONFLICT",
                f"{node_id} is a worker of node {member.parent_id}: lower that node's `workers`, or"
                " force the removal if the worker's directory is lost",
            )
        if not force and member is not None and member.state != MemberState.DRAINED:
            await self._check_removable(member, deadline)
            force = True  # The node is dead, so it cannot be drained first.
        start = c.StartOperation(
            kind=OperationKind.REMOVE_NODE,
            node_id=node_id,
            force=force,
            incarnation=member.incarnation if member is not None else "",
        )
        return pb.RemoveNodeResponse(operation=await self.start(start, deadline))

    async def _check_removable(self, member: Member, deadline: Deadline) -> None:
        """Raises NO_LEADER or OPERATION_CONFLICT unless an undrained node can be removed safely."""
        view = await self.leader_view(deadline)
        if not view.HasField("controller"):
            raise RequestRefused("NO_LEADER", "the controller's leader does not answer")
        node_id = member.node_id
        silent_ms = {node.node_id: node.silent_ms for node in view.nodes}
        # A node has been silent only for as long as all of its workers have.
        for worker in self.access.catalog.workers_of(node_id)[1:]:
            silence = self.cluster.silence_ms(worker.node_id)
            silent_ms[node_id] = min(silence, silent_ms.get(node_id, 0))
        alive = [n for n, silence in silent_ms.items() if silence < self.cluster.silence_ms_max]
        lost_count, loss_text = self.cluster.lost_with(node_id, alive)
        if node_id in alive:
            why = f"node {node_id} is alive and {member.state.name.lower()}: drain it first"
        elif silent_ms.get(node_id, 0) < self.cluster.dead_after_ms:
            why = (
                f"node {node_id} is silent for {silent_ms.get(node_id, 0) / 1000:.1f} s and may"
                f" come back: remove it when it was silent for"
                f" {self.cluster.dead_after_ms / 1000:g} s"
            )
        elif lost_count:
            why = f"{lost_count} partitions have no majority without node {node_id}: start it again"
        else:
            return
        raise RequestRefused("OPERATION_CONFLICT", f"{why}, or force its removal ({loss_text})")

    async def move_replica(
        self, request: pb.MoveReplicaRequest, call: Call
    ) -> pb.MoveReplicaResponse:
        deadline = Deadline.of(call)
        check_within("from_node_id", request.from_node_id, 1, NODE_ID_MAX)
        check_within("to_node_id", request.to_node_id, 1, NODE_ID_MAX)
        topic = await self.access.replicated_topic(request.topic, None, deadline)
        self.router.group_id(topic, request.partition)  # raises if there is no such partition
        for node_id in (request.from_node_id, request.to_node_id):
            self._member(node_id)
        if topic.is_shared:
            # A mistaken request must not take the topic out of its shared group for good.
            nodes = request.from_node_id, request.to_node_id
            if refused := refuse_replica_change(self.access.catalog, topic, *nodes):
                raise RequestRefused(public_reason(refused.reason), refused.message)
            await dedicate(self.cluster, self.access, topic, deadline)
        start = c.StartOperation(
            kind=OperationKind.MOVE_REPLICA,
            node_id=request.from_node_id,
            to_node_id=request.to_node_id,
            owner=topic.number,
            partition=request.partition,
        )
        return pb.MoveReplicaResponse(operation=await self.start(start, deadline))

    async def recover_partition(
        self, request: pb.RecoverPartitionRequest, call: Call
    ) -> pb.RecoverPartitionResponse:
        """Records the possible loss in the catalog before it recovers a partition. The
        controller's own recovery follows from its log or, at an older version, is recorded last."""
        deadline = Deadline.of(call)
        lost_nodes = tuple(request.lost_node_ids)
        group_id = CONTROLLER_GROUP_ID
        if request.topic:
            if lost_nodes:
                raise bad_request("lost_node_ids", "are for the controller: remove these nodes")
            if not await self.access.fresh(deadline):
                text = "the controller has no leader, and knows who was removed: recover it first"
                raise RequestRefused("OPERATION_CONFLICT", text)
            topic = await self.access.replicated_topic(request.topic, None, deadline)
            # A shared topic has lost its majority together with the rest of its shared group.
            group_id = self.access.catalog.host_of(self.router.group_id(topic, request.partition))
        elif request.partition:
            raise RequestRefused("PARTITION_NOT_FOUND", "the controller has partition 0 only")
        is_controller = not request.topic
        note = c.NoteRecovery(group_id=group_id)
        is_derived = is_controller and self.access.catalog.derives_recoveries
        recovery = self.cluster.recovery
        try:
            node_id = await recovery.choose(group_id, lost_nodes=lost_nodes)
            if not is_controller:
                await self.access.command(lambda: note, c.Done, deadline)
            await recovery.go_on(group_id, node_id)
        except RecoveryRefused as error:
            raise RequestRefused("OPERATION_CONFLICT", str(error)) from error
        await self.router.hold(group_id, deadline)  # waits for the recovered group's leader
        if is_derived:
            await self.access.current(deadline)  # The recovery is committed before the reply.
        elif is_controller:
            await self.access.command(lambda: note, c.Done, deadline)
        return pb.RecoverPartitionResponse(leader=self.router.leader(group_id))

    def _member(self, node_id: int) -> Member:
        """Raises RequestRefused NODE_NOT_FOUND."""
        member = self.access.catalog.member(node_id)
        if member is None or member.parent_id:
            raise RequestRefused("NODE_NOT_FOUND", f"the cluster has no node {node_id}")
        return member

    async def start(self, start: c.StartOperation, deadline: Deadline) -> pb.Operation:
        reply = await self.access.command(lambda: start, c.OperationStarted, deadline)
        return operation_message(self._operation(reply.operation_id))

    # --- watching --------------------------------------------------------------------------------

    async def get_operation(
        self, request: pb.GetOperationRequest, call: Call
    ) -> pb.GetOperationResponse:
        """With `known_version`, waits up to `wait_ms` for the operation to change."""
        check_within("wait_ms", request.wait_ms, 0, WAIT_MS_MAX)
        deadline = Deadline.of(call, wait_ms=request.wait_ms)
        is_fresh = await self.access.fresh(deadline)
        row = found(lambda: self._operation(request.operation_id), is_fresh=is_fresh)
        if request.HasField("known_version"):
            wait_s = min(request.wait_ms / 1000, deadline.left_s())
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    while row.version <= request.known_version:
                        await self.access.controller.shows(self.access.catalog.version + 1)
                        row = self._operation(row.operation_id)
        operation = operation_message(row)
        if not is_fresh and row.state == OperationState.RUNNING:
            operation.progress = "waits for the controller, which has no leader"
        return pb.GetOperationResponse(operation=operation)

    async def cancel_operation(
        self, request: pb.CancelOperationRequest, call: Call
    ) -> pb.CancelOperationResponse:
        """Raises RequestRefused OPERATION_NOT_FOUND, OPERATION_CONFLICT."""
        deadline = Deadline.of(call)
        await self.access.current(deadline)
        row = self._operation(request.operation_id)
        if row.state == OperationState.RUNNING:
            if row.kind not in _CANCELLABLE:
                text = f"{row.operation_id} is of a kind that goes on until it has ended"
                raise RequestRefused("OPERATION_CONFLICT", text)
            finish = c.FinishOperation(
                operation_id=row.operation_id, state=OperationState.CANCELLED
            )
            try:
                await self.access.command(lambda: finish, c.Done, deadline)
            except RequestRefused:
                if self._operation(row.operation_id).state == OperationState.RUNNING:
                    raise  # else it has just ended by itself
            if row.kind in EMPTYING:
                await self._refill(row.node_id, deadline)
        return pb.CancelOperationResponse(
            operation=operation_message(self._operation(row.operation_id))
        )

    def _operation(self, operation_id: str) -> Operation:
        """Raises RequestRefused OPERATION_NOT_FOUND."""
        row = self.access.catalog.operation(operation_id)
        if row is None:
            text = f"there is no operation {operation_id[:100]!r}"
            raise RequestRefused("OPERATION_NOT_FOUND", text)
        return row

    async def list_operations(
        self, request: pb.ListOperationsRequest, call: Call
    ) -> pb.ListOperationsResponse:
        size = page_size(request.page_size)
        after = after_of(request.page_token)
        if after is not None and not after.isdecimal():
            text = f"{request.page_token!r} is no page token of ListOperations"
            raise bad_request("page_token", text)
        await self.access.fresh(Deadline.of(call))
        catalog = self.access.catalog
        rows = catalog.running_operations() if request.running_only else catalog.operations()
        rows = [row for row in rows if call.may_list(row.owner_name or None)]
        if request.topic:
            topic = catalog.topic_by_name(full_name(request.topic))
            rows = [row for row in rows if topic is not None and row.owner == topic.number]
        rest = [row for row in reversed(rows) if after is None or row.number < int(after)]
        token = token_of(str(rest[size - 1].number)) if len(rest) > size else ""
        return pb.ListOperationsResponse(
            operations=map(operation_message, rest[:size]), next_page_token=token
        )
