"""Lists the calls of MirrorService and FeedService."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import ADMIN_CLUSTER, EXPORT_ALL, EXPORT_CATALOG, IMPORT_ALL, AccessRule
from node.api.admin.problems.mirrors import add_verdict
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.base.rpc.call import Call, Send
from node.messaging.mirrors.other_brokers.queue_leader import DrainedQueueLeader
from node.messaging.mirrors.other_brokers.stream_leader import StreamCopyLeader
from node.messaging.mirrors.service import MirrorService
from node.v1.mirror_feed_pb2 import FollowRequest, FollowResponse
from quorumq.v1 import mirrors_pb2 as pb

# The status of a mirror names its topics.
_STATUS = AccessRule(Action.DESCRIBE, None, amounts_to=(Action.DESCRIBE,))


class MirrorApi:
    """Offers each RPC as `await api.mirrors.rpc_name(request, context)`."""

    def __init__(self, service: MirrorService, admission: Admission) -> None:
        self._service = service
        self._admission = admission
        query = admission.query
        change = admission.change
        feed = service.catalog_feed
        self.create_mirror = change("CreateMirror", service.create, IMPORT_ALL)
        self.get_mirror = query("GetMirror", self._get, _STATUS)
        self.list_mirrors = query("ListMirrors", self._list, _STATUS)
        self.alter_mirror = change("AlterMirror", service.alter, ADMIN_CLUSTER)
        self.preview_mirror_alteration = query(
            "PreviewMirrorAlteration", service.preview_alteration, ADMIN_CLUSTER
        )
        self.promote_mirror = change("PromoteMirror", service.promote, ADMIN_CLUSTER)
        self.delete_mirror = change("DeleteMirror", service.delete, ADMIN_CLUSTER)
        self.attach = change("Attach", feed.attach, ADMIN_CLUSTER)
        self.read_catalog = query("ReadCatalog", feed.read_catalog, EXPORT_CATALOG)
        self.describe_forks = query(
            "DescribeForks", lambda *call: service.extents.describe_forks(*call), ADMIN_CLUSTER
        )
        self.drained_queues = DrainedQueueLeader(service.tools.context)
        self.copy_stream = StreamCopyLeader(service.tools.context).copy

    async def _get(self, request: pb.GetMirrorRequest, call: Call) -> pb.GetMirrorResponse:
        response = await self._service.get(request, call)
        add_verdict(response.mirror)
        return response

    async def _list(self, request: pb.ListMirrorsRequest, call: Call) -> pb.ListMirrorsResponse:
        response = await self._service.list(request, call)
        for mirror in response.mirrors:
            add_verdict(mirror)
        return response

    async def follow(
        self,
        requests: AsyncIterator[FollowRequest],
        send: Send[FollowResponse],
        context: RequestContext,
    ) -> None:
        with AS_REFUSALS, await self._admission.admit("Follow", context) as ticket:
            await self._admission.authorize(ticket, FollowRequest(), EXPORT_ALL)
            await ticket.guard(lambda: self._service.feed.serve(requests, send))
