"""Defines the calls with which protocol adapters use exclusive queues and reply mailboxes."""

from __future__ import annotations

import secrets
from collections.abc import Callable

from node.api.admission import AS_REFUSALS, Admission
from node.api.changes import admitted_change
from node.api.context import RequestContext
from node.api.exchange_rights import dead_letter_rights
from node.auth.permissions import Action, Permission
from node.consume.queue.config import check_config, refuse_other_config
from node.metadata.names import escape
from node.queues.transient.directory import REPLY_PREFIX
from node.queues.transient.memory_queue import InMemoryQueue as MemoryQueue
from node.queues.transient.owner import QueueLocked, QueueOwner
from node.queues.transient.service import TransientQueues
from node.rpc.call import Deadline
from quorumq.v1 import queues_pb2 as pb

__all__ = ["REPLY_PREFIX", "MemoryQueue", "QueueLocked", "QueueOwner", "TransientApi"]


class TransientApi:
    """Takes queue names as clients give them, in the caller's namespace.

    For rights, the name counts as a topic name: declaring and deleting need `admin`, and any other
    use of one's own queue needs `consume`. A reply mailbox needs no right.
    """

    def __init__(self, service: TransientQueues, admission: Admission) -> None:
        self._service = service
        self._admission = admission

    def new_owner(self, on_lost: Callable[[str], None]) -> QueueOwner:
        """Returns the owner of one connection's queues, which the adapter must close."""
        return self._service.new_owner(on_lost)

    def new_name(self) -> str:
        """Returns a name for a queue that its client has left unnamed."""
        return f"amq.gen-{secrets.token_urlsafe(16)}"

    async def find(
        self, name: str, owner: QueueOwner | None, context: RequestContext
    ) -> MemoryQueue | None:
        """Returns the owner's queue, or None if this node knows no exclusive queue of the name.

        It raises QueueLocked if another connection has the queue.
        """
        target = self._service.find(context.namespace, name)
        if target is None or target.is_mailbox:
            return None
        with AS_REFUSALS, await self._admission.admit("FindQueue", context) as ticket:
            needed = Permission(Action.DESCRIBE, target.key, via_subscription=True)
            await self._admission.authorize(ticket, None, lambda *_: (needed,))
            queue = await self._service.lookup(target.key, owner, Deadline.of(context))
            if queue is not None:
                await self._admission.authorize(ticket, None, lambda *_: (consume_right(queue),))
            return queue

    async def declare(
        self, name: str, config: pb.QueueConfig, owner: QueueOwner, context: RequestContext
    ) -> tuple[MemoryQueue, bool]:
        """Returns the owner's exclusive queue, and whether this call created it.

        It raises QueueLocked if a replicated queue or another connection has the name, and
        ALREADY_EXISTS if the owner's queue has other settings.
        """
        key = f"{context.namespace}/{escape(name)}"
        check_config(config)
        needs = [Permission(Action.ADMIN, key)]
        needs += dead_letter_rights(self._admission.catalog, context.namespace, config)
        queue, is_new = await admitted_change(
            self._admission,
            "DeclareExclusiveQueue",
            context,
            audited=pb.DeclareQueueRequest(name=name, namespace=context.namespace, config=config),
            needs=lambda: needs,
            run=lambda: self._service.declare(key, name, config, owner, Deadline.of(context)),
        )
        if not is_new:
            refuse_other_config(name, asked=config, current=queue.config)
        return queue, is_new

    async def delete(self, queue: MemoryQueue, context: RequestContext) -> int:
        """Deletes the caller's queue, and returns how many messages were ready."""

        async def run() -> int:
            count = queue.message_count
            queue.close()
            await queue.flush()
            return count

        return await admitted_change(
            self._admission,
            "DeleteExclusiveQueue",
            context,
            audited=pb.DeleteQueueRequest(name=queue.name, namespace=context.namespace),
            needs=lambda: [Permission(Action.ADMIN, queue.key)],
            run=run,
        )

    async def purge(self, queue: MemoryQueue, context: RequestContext) -> int:
        """Discards the ready messages of the caller's queue, and returns their number."""
        with AS_REFUSALS, await self._admission.admit("PurgeQueue", context) as ticket:
            await self._admission.authorize(ticket, None, lambda *_: (consume_right(queue),))
            return queue.purge()

    def open_replies(self, owner: QueueOwner) -> MemoryQueue:
        """Returns a mailbox that ends with its consumer. Whoever knows its `address` can publish
        to it through any node."""
        return self._service.open_mailbox(owner)

    async def reply_exists(self, address: str) -> bool:
        """Returns whether a reply address still has its consumer."""
        return await self._service.has_mailbox(address)


def consume_right(queue: MemoryQueue) -> Permission:
    return Permission(Action.CONSUME, queue.key, via_subscription=True)
