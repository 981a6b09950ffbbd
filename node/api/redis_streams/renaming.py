"""Admits the renaming of Redis keys."""

from __future__ import annotations

from collections.abc import Iterator

from node.api.access.admission import Admission
from node.api.access.renaming_rights import check_renaming
from node.api.access.rules import require
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.redis_streams.keys import key_of_stream
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.log.redis_streams.renaming import StreamRenaming
from node.messaging.routing.barrier import TopologyBarrier
from node.store.metadata.partition_router import require_topic
from node.store.metadata.topics.model import Topic
from node.v1.definitions_pb2 import RenameStreamRequest


class StreamRenamingApi:
    """Offers `await rename(request, context)` for full names. See `StreamRenaming.rename`."""

    def __init__(
        self, renaming: StreamRenaming, admission: Admission, barrier: TopologyBarrier
    ) -> None:
        self._renaming = renaming
        self._barrier = barrier
        self._admission = admission
        self.rename = admission.change("RenameTopic", self._rename, _rights)

    async def _rename(self, request: RenameStreamRequest, context: RequestContext) -> bool:
        def check(topic: Topic) -> None:
            require(context, [Permission(Action.DELETE, topic.name)])
            if key_of_stream(topic) is None:
                text = f"topic {topic.name} was not created through Redis"
                raise RequestRefused("OPERATION_CONFLICT", text)

        if self._admission.is_enabled:
            await self._check_rights(request, context)
        is_renamed = await self._renaming.rename(request, check, Deadline.of(context))
        await self._barrier.spread()
        return is_renamed

    async def _check_rights(self, request: RenameStreamRequest, context: RequestContext) -> None:
        await self._admission.refresh_rights()
        topic = require_topic(self._admission.catalog, request.name, None)
        pace = WorkPace()
        for cost_us in check_renaming(self._admission, topic, request.new_name, context):
            await pace.spend(cost_us)


def _rights(request: RenameStreamRequest, _context: RequestContext) -> Iterator[Permission]:
    """These would allow the caller to copy the entries and to delete the original."""
    for action in (Action.CONSUME, Action.DELETE):
        yield Permission(action, request.name)
    for action in (Action.CREATE, Action.PRODUCE):
        yield Permission(action, request.new_name)
