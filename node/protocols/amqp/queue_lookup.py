"""Finds the queue that a client names, which is either replicated or exclusive."""

from __future__ import annotations

from node.api.broker import BrokerApi
from node.api.queues import Queue
from node.api.transient import MemoryQueue, QueueLocked, QueueOwner
from node.protocols.amqp.errors import AmqpError, ReplyCode, not_found, queue_locked
from node.protocols.amqp.parts import ConnectionLink, Waiting


def owner_of(api: BrokerApi, connection: ConnectionLink) -> QueueOwner:
    """Returns the owner of the connection's exclusive queues, which end when it closes."""
    owner: QueueOwner | None = connection.state.get(QueueOwner)
    if owner is not None:
        return owner
    new = connection.state[QueueOwner] = api.transient.new_owner(
        lambda why: connection.close(AmqpError(ReplyCode.CONNECTION_FORCED, why))
    )

    def release() -> Waiting:
        new.close()
        return new.released()

    connection.on_close(release)
    return new


async def find_exclusive(
    api: BrokerApi, connection: ConnectionLink, name: str
) -> MemoryQueue | None:
    """Raises AmqpError RESOURCE_LOCKED if another connection has the queue."""
    context = connection.new_context()
    try:
        return await api.transient.find(name, connection.state.get(QueueOwner), context)
    except QueueLocked:
        raise queue_locked(name, context.namespace) from None


async def find_queue(api: BrokerApi, connection: ConnectionLink, name: str) -> Queue | MemoryQueue:
    """Raises AmqpError NOT_FOUND or RESOURCE_LOCKED, or RequestRefused."""
    context = connection.new_context()
    queue: Queue | MemoryQueue | None = None
    if name:
        queue = await find_exclusive(api, connection, name)
    if name and queue is None:
        queue = await api.queues.find(name, context)
    if name and queue is None:  # The miss has brought this node's catalog up to date.
        queue = await find_exclusive(api, connection, name)
    if queue is None:
        raise not_found("queue", name, context.namespace)
    return queue
