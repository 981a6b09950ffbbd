"""Implements the queue interface for a queue that belongs to one connection."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.base.rpc.call import Call, Deadline
from node.delivery.push.source import ConsumerOptions, MessageSource, PushReceiver, SourcedMessage
from node.messaging.queues.handle import Emptiness, deletion_refusal
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from node.messaging.queues.spec import QueueSpec
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.host import Ending
from node.messaging.queues.transient.inspection import TransientInspector, delete_here
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.owner import QueueLocked
from node.messaging.queues.transient.service import TransientQueues
from node.store.metadata.topics.queue_settings import refuse_other_config
from quorumq.v1 import queues_pb2 as pb


class ExclusiveQueue:
    """Implements `QueueHandle`. Only the handle of the queue's own connection has `owned`, without
    which consuming and declaring raise QueueLocked."""

    is_exclusive = True
    is_stream = False
    subscription = SUBSCRIPTION
    shows_delivery_count = False

    def __init__(
        self,
        target: TransientTarget,
        owned: InMemoryQueue | None,
        service: TransientQueues,
        inspector: TransientInspector,
    ) -> None:
        self.target = target
        self.name = target.name
        self.key = target.key
        self.storage_id = target.storage_id
        self.resource = "" if target.is_mailbox else target.key
        self._owned = owned
        self._service = service
        self._inspector = inspector

    @property
    def is_single_active(self) -> bool:
        return self._own().config.single_active_consumer

    @property
    def is_closed(self) -> bool:
        return self._own().is_closed

    def ack_timeout_ms(self) -> int:
        return self._own().config.ack_timeout_ms

    def keeps_rejected(self) -> bool:
        return self._own().config.HasField("dead_letter_exchange")

    def close(self) -> None:
        """Deletes the queue at once. Its name leaves the catalog in the background."""
        self._own().close(Ending.RELEASED)

    def source(self, priority: int, options: ConsumerOptions | None = None) -> MessageSource:
        return self._own()

    def browse(self) -> AsyncIterator[SourcedMessage]:
        return self._own().browse()

    async def has_more_for(self, source: MessageSource, receiver: PushReceiver) -> bool:
        return self._own().has_more_for(receiver)

    async def quiesce(self) -> None:
        """Has nothing to do, because settlements take effect at once."""

    async def describe(self, call: Call, *, renew: bool) -> pb.QueueInfo | None:
        if (owned := self._owned) is not None:
            if owned.is_closed:
                return None
            if renew:
                owned.touch()
        return (await self._inspector.describe([self.target], Deadline.of(call).half()))[0]

    async def confirm(self, spec: QueueSpec, call: Call) -> pb.QueueInfo | None:
        assert spec.config is not None, "an exclusive queue has typed settings"
        if (info := await self.describe(call, renew=True)) is not None:
            refuse_other_config(self.name, asked=spec.config, current=self._own().declared)
        return info

    async def purge(self, call: Call, consent: bytes = b"") -> int | None:
        info = await self._inspector.discard(self.target, None, Deadline.of(call))
        return None if info is None else info.ready_messages

    async def has_kept_letters(self, call: Call) -> bool:
        return False

    async def delete(
        self, request: pb.DeleteQueueRequest, call: Call, emptiness: Emptiness
    ) -> pb.QueueInfo | None:
        if self._owned is None:
            info = await self._inspector.discard(self.target, request, Deadline.of(call))
            refusal = info and deletion_refusal(request, info, Emptiness())
        elif self._owned.is_closed:
            return None
        else:
            info, refusal = await delete_here(self._owned, request, emptiness)
        if refusal:
            raise refusal
        return info

    async def claim(self, call: Call) -> bool:
        try:
            await self._service.lookup(self.key, None, Deadline.of(call))
        except QueueLocked:
            return True
        return False

    async def release(self) -> None:
        """Has nothing to do, because the source deletes the queue itself."""

    def _own(self) -> InMemoryQueue:
        if self._owned is None:
            raise QueueLocked(self.name)
        return self._owned
