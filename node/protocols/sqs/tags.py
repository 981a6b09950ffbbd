"""Serves the operations on the tags of a queue."""

from __future__ import annotations

from node.api.queues.calls import QueueChange
from node.protocols.sqs.call import SqsCall, required
from node.protocols.sqs.errors import invalid
from node.protocols.sqs.resolver import QueueOperations
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sqs_queue import SqsQueue, encoded
from node.protocols.sqs.tag_rules import (
    _BAD_KEY,
    KEY_LENGTH_MAX,
    merged,
)


class QueueTags(QueueOperations):
    """Stores tags in the catalog object of their queue."""

    async def list_queue_tags(self, call: SqsCall) -> Parameters:
        queue = await self._resolver.queue_of(call)
        return {"Tags": queue.tags} if queue.tags else {}

    async def tag_queue(self, call: SqsCall) -> None:
        queue = await self._resolver.queue_of(call)
        added = required(call.parameters, "Tags")

        def change(current: SqsQueue) -> QueueChange:
            tags = merged(current.tags, added, current.name)
            return QueueChange(attributes=encoded(current.stored, tags))

        await self._resolver.update(queue, change, call)

    async def untag_queue(self, call: SqsCall) -> None:
        queue = await self._resolver.queue_of(call)
        keys = frozenset(call.parameters.get("TagKeys", ()))
        if not keys or not all(0 < len(key) <= KEY_LENGTH_MAX for key in keys):
            raise invalid(_BAD_KEY)

        def change(current: SqsQueue) -> QueueChange:
            tags = {key: value for key, value in current.tags.items() if key not in keys}
            return QueueChange(attributes=encoded(current.stored, tags))

        await self._resolver.update(queue, change, call)
