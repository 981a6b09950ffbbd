"""Finds, lists and declares named queues of all kinds.

A *replicated* queue is a subscription of a topic. An *exclusive* queue belongs to one connection,
and lives in the memory of its node (transient/). A *stream* queue is a whole topic (streams/).
Callers get a `QueueHandle` for each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.messaging.queues.counting import QueueCounter
from node.messaging.queues.handle import Emptiness, QueueHandle
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.queue import ReplicatedQueue, ReplicatedServices
from node.messaging.queues.spec import QueueSpec
from node.messaging.queues.streams.queue import StreamQueue
from node.messaging.queues.streams.views import StreamViews
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.inspection import TransientInspector
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.owner import QueueLocked, QueueOwner
from node.messaging.queues.transient.queue import ExclusiveQueue
from node.messaging.queues.transient.service import TransientQueues
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.former_queues import allows_remnants
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.queue_settings import NotForStreams, refuse_other_config
from node.store.shared.openings import DECLARATION_MS_MAX
from quorumq.v1 import queues_pb2 as pb

_DECLARE_ATTEMPTS_MAX = 5  # if other callers create or delete the queue meanwhile


@dataclass(eq=False)
class NamedQueues:
    """The entry point to queues, which hides their kinds. Its methods raise RequestRefused.

    A key is an escaped name with its namespace. An `owner` stands for the calling connection, if
    its protocol has exclusive queues.
    """

    catalog: TopicCatalog
    replicated: ReplicatedServices
    streams: StreamViews
    transient: TransientQueues
    inspector: TransientInspector
    refused: RefusedCopies
    counter: QueueCounter

    def __post_init__(self) -> None:
        self.declarations = self.replicated.declarations

    def known(self, key: str) -> QueueHandle | None:
        """Returns the queue that this node's catalog has."""
        if (row := self.declarations.directory.get(key)) is not None:
            return self._replicated(row)
        target = self.transient.directory.get(key)
        return None if target is None else self._exclusive(target)

    async def inspect(self, key: str, call: Call) -> QueueHandle | None:
        """Returns a queue for an operator, which may belong to any connection."""
        if self.transient.directory.get(key) is None:
            await self.declarations.find(key, call, fresh=False)
        return self.known(key)

    async def find(
        self, key: str, owner: QueueOwner | None, call: Call, *, fresh: bool = False
    ) -> QueueHandle | None:
        """Returns a queue for use, and raises QueueLocked if another connection has it.

        It asks the controller only if `fresh` is set or this node does not know the queue.
        """
        if (queue := await self._owned(key, owner, call)) is not None:
            return queue
        if (row := await self.declarations.find(key, call, fresh=fresh)) is not None:
            return self._replicated(row)
        return await self._owned(key, owner, call)  # The miss has updated this node's catalog.

    async def hold(
        self, key: str, name: str, config: pb.QueueConfig, owner: QueueOwner, call: Call
    ) -> ExclusiveQueue | None:
        """Returns the owner's queue, which it creates if necessary, or None after a lost race."""
        deadline = Deadline.of(call)
        queue = await self.transient.lookup(key, owner, deadline)
        if queue is None:
            queue = await self.transient.create(key, name, config, owner, deadline)
        return None if queue is None else self._exclusive(queue.target, queue)

    def open_mailbox(self, owner: QueueOwner) -> ExclusiveQueue:
        mailbox = self.transient.open_mailbox(owner)
        return self._exclusive(mailbox.target, mailbox)

    async def declare(
        self,
        key: str,
        name: str,
        spec: QueueSpec,
        call: Call,
        *,
        owner: QueueOwner | None,
        check: Callable[[QueueHandle], None],
    ) -> pb.DeclareQueueResponse:
        """Creates a queue unless it exists, which is exclusive if there is an `owner`.

        `check` may refuse the queue before it is used. An equal declaration writes nothing.
        """
        for _ in range(_DECLARE_ATTEMPTS_MAX):
            queue = None
            if self.known(key) is not None:
                # Only typed settings are confirmed by the leader, which reveals a deleted queue.
                queue = await self.find(key, owner, call, fresh=spec.config is None)
            is_new = queue is None
            if is_new:
                queue = await self._create(key, name, spec, call, owner)
            if queue is None:
                continue  # Another caller has created it first.
            check(queue)
            if owner is not None and not queue.is_exclusive:
                if await queue.claim(call):
                    raise QueueLocked(name)
                continue  # Its automatic deletion was due, so the name is free now.
            # `spread` waits until all nodes route to the queue. That can take long, and must not
            # count as a new queue's idle time, which `confirm` restarts.
            if is_new:
                await self.replicated.spread()
            info = await queue.confirm(spec, call)
            if info is None:
                continue  # It was deleted meanwhile.
            if not is_new:
                await self.replicated.spread()
            return pb.DeclareQueueResponse(queue=info, already_existed=not is_new)
        raise RequestRefused("OPERATION_CONFLICT", f"queue {key} was deleted", retriable=True)

    def check_declaration(self, key: str, name: str, spec: QueueSpec) -> None:
        """Raises RequestRefused if `declare` without an owner would fail. Changes nothing."""
        if self.transient.directory.get(key) is not None:
            raise QueueLocked(name)
        self.replicated.check_declaration(key, name, spec)

    async def record_arguments(
        self, key: str, info: pb.QueueInfo, asked: pb.QueueConfig, call: Call, *, replaces: bool
    ) -> None:
        """Stores the arguments of a repeated declaration, and updates its result `info`."""
        row = self.declarations.directory.get(key)
        if row is None or not row.subscription_config.HasField("declared"):
            return
        declared = row.subscription_config.declared
        if declared != info.config:  # Another queue may have taken the name meanwhile.
            refuse_other_config(row.name, asked=asked, current=declared)
        recorded = await self.declarations.record_arguments(row, asked, call, replaces=replaces)
        if recorded is not None:
            info.config.CopyFrom(recorded)
            await self.replicated.spread()

    async def delete(
        self,
        key: str,
        request: pb.DeleteQueueRequest,
        call: Call,
        *,
        owner: QueueOwner | None,
        check: Callable[[QueueHandle], None],
        members_of: Callable[[QueueHandle], Sequence[QueueHandle]] = lambda _queue: (),
        spares_letters: bool = False,
    ) -> pb.QueueInfo | None:
        """Returns the queue's last counts, or None if there was no such queue. `Emptiness`
        explains `spares_letters`."""
        queue = await self._owned(key, owner, call) if owner else None
        if queue is None:
            # This updates the node's catalog. Unlike `find`, it needs no partition.
            await self.declarations.current(key, call)
            if not request.force:  # Only `force` deletes another connection's exclusive queue.
                queue = await self._owned(key, owner, call)
        if queue is None:
            queue = self.known(key)
        if queue is None:
            return None
        check(queue)
        emptiness = Emptiness(
            members=partial(members_of, queue) if request.if_empty else tuple,
            own_messages=int if owner is None else partial(owner.count_held, queue),
            spares_letters=spares_letters and allows_remnants(self.catalog),
        )
        return await queue.delete(request, call, emptiness)

    async def describe_all(
        self, queues: Sequence[QueueHandle], call: Call, *, with_counts: bool
    ) -> Sequence[pb.QueueInfo]:
        """Leaves out late counts. Each wait for them may take half of the remaining time."""
        exclusive = [queue for queue in queues if isinstance(queue, ExclusiveQueue)]
        targets = [queue.target for queue in exclusive]
        infos = await self.inspector.describe(targets, Deadline.of(call).half())
        replicated = [queue for queue in queues if isinstance(queue, ReplicatedQueue)]
        if with_counts:
            infos += await self.counter.describe(replicated, call, Deadline.of(call).half())
        else:
            infos += [one.settings() async for one in paced(replicated)]
        await self.add_refusals([*exclusive, *replicated], infos, call)
        return sorted(infos, key=lambda info: (info.namespace, info.name))

    def is_down(self, key: str) -> bool:
        """Returns whether a queue lacks a leader that this node reaches. For an exclusive queue,
        that is the node which holds it."""
        queue = self.known(key)
        if isinstance(queue, ExclusiveQueue):
            return not self.replicated.router.reaches(queue.target.node_id)
        return isinstance(queue, ReplicatedQueue) and not self.counter.has_leaders(queue)

    async def describe_exclusive(
        self, namespace: str
    ) -> Sequence[tuple[TransientTarget, pb.QueueInfo]]:
        """Asks each node once about its exclusive queues in the namespace."""
        targets = [t for t in self.transient.directory.all() if namespace_of(t.key) == namespace]
        return list(zip(targets, await self.inspector.describe(targets), strict=True))

    async def add_refusals(
        self, queues: Sequence[QueueHandle], infos: Sequence[pb.QueueInfo], call: Call
    ) -> None:
        """Adds the counts of refused messages to `infos`. It asks every node, so it is costly."""
        found = await self.refused.describe({q.storage_id for q in queues}, Deadline.of(call))
        for queue, info in zip(queues, infos, strict=True):
            if queue.storage_id in found:
                info.MergeFrom(found[queue.storage_id])

    async def review_exchange(self, namespace: str, name: str, call: Call) -> None:
        """Completes the due deletions of queues that would take an auto-delete exchange with them.

        A declaration would otherwise confirm an exchange that is about to disappear. The first
        queue that survives ends the review, because its binding keeps the exchange.
        """
        with suppress(RequestRefused):  # A queue without a leader is not being deleted.
            for key in self._queues_behind(namespace, name):
                queue = self.known(key)
                if queue is not None and await queue.claim(call):
                    return

    def _queues_behind(self, namespace: str, name: str) -> Iterator[str]:
        """Yields the keys of the queues whose bindings keep an auto-delete exchange alive, also
        through other exchanges. It stops at an exchange that is not auto-delete."""
        pending = [name]
        seen = {name}
        while pending:
            exchange = self.catalog.exchange(namespace, pending.pop())
            if exchange is None:
                continue
            if not exchange.is_auto_delete:
                return
            for binding in tuple(self.catalog.bindings_from(namespace, exchange.name).values()):
                if binding.queue_key:
                    yield binding.queue_key
                elif binding.destination not in seen:
                    seen.add(binding.destination)
                    pending.append(binding.destination)

    async def _create(
        self, key: str, name: str, spec: QueueSpec, call: Call, owner: QueueOwner | None
    ) -> QueueHandle | None:
        """Returns None if another caller has taken the key."""
        if owner is None:
            recent = Deadline(DECLARATION_MS_MAX / 1000)
            row = await self.replicated.create(key, name, spec, call)
            return None if row is None else self._replicated(row, recent)
        if spec.is_stream:
            raise NotForStreams("exclusive use")
        assert spec.config is not None, "an exclusive queue has typed settings"
        queue = await self.transient.create(key, name, spec.config, owner, Deadline.of(call))
        return None if queue is None else self._exclusive(queue.target, queue)

    async def _owned(self, key: str, owner: QueueOwner | None, call: Call) -> QueueHandle | None:
        queue = await self.transient.lookup(key, owner, Deadline.of(call))
        return None if queue is None else self._exclusive(queue.target, queue)

    def _replicated(self, row: NamedQueue, recent: Deadline | None = None) -> ReplicatedQueue:
        if row.is_stream:
            return StreamQueue(row, self.replicated, self.streams)
        return ReplicatedQueue(row, self.replicated, recent)

    def _exclusive(
        self, target: TransientTarget, owned: InMemoryQueue | None = None
    ) -> ExclusiveQueue:
        return ExclusiveQueue(target, owned, self.transient, self.inspector)
