"""Finds the queue that a client names."""

from __future__ import annotations

from node.api.broker import BrokerApi
from node.api.queues.named_queues import QueueHandle, QueueLocked, QueueOwner
from node.protocols.amqp.errors import not_found, queue_locked
from node.protocols.amqp.parts import ConnectionLink, Waiting


def owner_of(api: BrokerApi, connection: ConnectionLink) -> QueueOwner:
    """Returns the owner of the connection's exclusive queues, which end when it closes."""
    owner: QueueOwner | None = connection.state.get(QueueOwner)
    if owner is not None:
        return owner
    new = connection.state[QueueOwner] = api.queues.new_owner(connection.close)

    def release() -> Waiting:
        new.close()
        return new.released()

    connection.on_close(release)
    return new


async def owns_queue(api: BrokerApi, connection: ConnectionLink, name: str) -> bool:
    """Raises AmqpError RESOURCE_LOCKED if another connection has the queue."""
    context = connection.new_context()
    try:
        return await api.queues.owns(name, context, owner_of(api, connection))
    except QueueLocked:
        raise queue_locked(name, context.namespace) from None


async def find_queue(api: BrokerApi, connection: ConnectionLink, name: str) -> QueueHandle:
    """Raises AmqpError NOT_FOUND or RESOURCE_LOCKED, or RequestRefused."""
    context = connection.new_context()
    try:
        queue = await api.queues.open(name, context, owner_of(api, connection)) if name else None
    except QueueLocked:
        raise queue_locked(name, context.namespace) from None
    if queue is None:
        raise not_found("queue", name, context.namespace)
    return queue
