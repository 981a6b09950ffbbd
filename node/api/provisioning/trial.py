"""Implements CheckCalls.

Each call passes through its ordinary admission and stops there, so its rights are stated only once.
The caller needs them both now and after the earlier calls of the series.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from node.api.access.admission import TrialPassed
from node.api.access.rules import ADMIN_CLUSTER, ALTER_CLUSTER, admin_or
from node.api.access.schedule_rights import check_cancellation
from node.api.auth.authorizer import PlannedAuthorizer
from node.api.auth.messages import acl_rules
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.provisioning.demands import Demands
from node.api.provisioning.rules import CHECKED_CALLS_MAX
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.work.pace import paced
from node.messaging.schedules.directory import ScheduleDirectory
from node.messaging.schedules.occurrences import schedule_key
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.security.model import ACLS_PER_PRINCIPAL_MAX, DEFAULT_PRINCIPAL, AclRule
from node.store.metadata.security.tables import names_principal
from node.v1 import provisioning_pb2 as pb
from quorumq.v1.security_pb2 import AclEntry

_OWN_ENTRIES_MAX = 10 * ACLS_PER_PRINCIPAL_MAX


def effects_rule(request: pb.CheckCallsRequest, context: RequestContext) -> Iterator[Permission]:
    """Only a caller who could bring about an effect may ask what would follow from it."""
    if request.effects.granted or request.effects.revoked:
        yield from ALTER_CLUSTER(request, context)
    if request.effects.queues_max:
        yield from ADMIN_CLUSTER(request, context)
    if request.effects.quotas:
        yield from admin_or(Action.ALTER_CONFIGS)(request, context)


@dataclass(eq=False, repr=False)
class CallTrial:
    apis: Sequence[object]  # the parts of the broker API that have the calls of PlannedCall
    router: PartitionRouter
    usage: NamespaceUsage

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._schedules = ScheduleDirectory(self._catalog)

    async def check(
        self, request: pb.CheckCallsRequest, context: RequestContext
    ) -> pb.CheckCallsResponse:
        check_within("calls", len(request.calls), 0, CHECKED_CALLS_MAX)
        response = pb.CheckCallsResponse(effects=request.effects)
        effects = response.effects
        granted = await _rules(effects.granted)
        revoked = await _rules(effects.revoked)
        rights = PlannedAuthorizer(self._catalog, granted, set(revoked))
        demands = Demands(self._catalog, self.usage, self._schedules, effects, context)
        async for index, call in paced(enumerate(request.calls)):
            try:
                await self.authorize(call, context, rights)
                demands.add(call)
            except RequestRefused as refused:
                if refused.reason == "FEATURE_NOT_ENABLED":
                    raise
                response.refusals[index] = str(refused)
                continue
            gained = _own_entries(call.grant_access.entries, context)
            lost = _own_entries(call.revoke_access.entries, context)
            if gained or lost:
                effects.granted.extend(gained)
                effects.revoked.extend(lost)
                granted += await _rules(gained)
                revoked += await _rules(lost)
                rights = PlannedAuthorizer(self._catalog, granted, set(revoked))
        return response

    async def authorize(
        self, call: pb.PlannedCall, context: RequestContext, rights: PlannedAuthorizer | None = None
    ) -> None:
        """Raises RequestRefused unless the caller may make the call, now and with `rights`."""
        if (name := call.WhichOneof("request")) is None:
            raise bad_request("calls", "has one that this node does not know")
        if context.authorizer is None:
            return
        request = getattr(call, name)
        serve = next(getattr(api, name) for api in self.apis if hasattr(api, name))
        rights = rights or PlannedAuthorizer(self._catalog, [], set())
        trial = replace(context, trial=rights, is_call=False)
        with suppress(TrialPassed):
            await serve(request, trial)
        if name == "cancel_schedule":  # Its right depends on who created the schedule.
            key = schedule_key(context.resolve_namespace(request.namespace), request.schedule_id)
            if (schedule := self._schedules.get(key)) is not None:
                check_cancellation(context, schedule)
                check_cancellation(trial, schedule)


def _own_entries(entries: Sequence[AclEntry], context: RequestContext) -> list[AclEntry]:
    if context.authorizer is None:
        return []
    names = context.principal.name, *context.principal.groups, DEFAULT_PRINCIPAL
    return [
        entry
        for entry in entries
        if any(names_principal(entry.principal, name, is_deny=entry.deny) for name in names)
    ]


async def _rules(entries: Sequence[AclEntry]) -> list[AclRule]:
    check_within("effects", len(entries), 0, _OWN_ENTRIES_MAX)
    return [acl_rules([entry])[0] async for entry in paced(entries)]
