"""Checks protection, counts, compares the consent and writes the event, for every mutating call.

A call whose name does not say that it removes messages needs `allow_data_loss`, or the `consent` of
a preview (node/base/consent.py). A plain deletion or purge is held to a `consent` if it has one.

Traffic continues between this check and the change, except that purges stop at counted offsets.
The check asks the leaders of partitions, and the change is an entry in the catalog's log, so no log
orders it against their appends. Only stopping the publishers first would close that gap.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from google.protobuf.message import Message

from node.api.auth.permissions import Action, Permission
from node.api.consent.counting import RemovalCounter, impact_of
from node.api.consent.effects import Effect, Kind, Part
from node.api.context import RequestContext
from node.api.events.changes import ChangeEvents
from node.api.events.requests import find_target
from node.base.consent import require_consent, require_counted, require_covered
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_each
from node.messaging.policies.impact_estimate import PlannedChange
from node.messaging.policies.protected_losses import ProtectedLosses
from node.messaging.policies.report import ImpactReport
from node.store.metadata.protection import Protection
from node.store.metadata.protection_checks import backlog_protection, protection_of, refusal_by
from quorumq.v1.policies_pb2 import PolicyImpact

type Describe = Callable[[Any, RequestContext], Awaitable[Effect]]


@dataclass(eq=False, repr=False)
class Gate:
    """Takes authorized requests. Its methods raise RequestRefused."""

    describer: Callable[[str], Describe]  # of an operation
    counter: RemovalCounter
    losses: ProtectedLosses
    events: ChangeEvents

    async def run[Q: Message, R](
        self,
        operation: str,
        serve: Callable[[Q, RequestContext], Awaitable[R]],
        request: Q,
        context: RequestContext,
        effect: Effect | None = None,
    ) -> R:
        """Serves a call. It passes its `effect` only if the request does not determine that."""
        effect = effect or await self.describer(operation)(request, context)
        impact = await self.check(effect, request, context)
        served: Any = effect.resolved or request
        run = partial(serve, served, context)
        response = await self.events.observe(operation, effect, request, context, run)
        if impact is not None and hasattr(response, "impact"):
            response.impact.CopyFrom(impact)
        return response

    async def preview(
        self, operation: str, request: Message, context: RequestContext
    ) -> PolicyImpact:
        effect = await self.describer(operation)(request, context)
        await self.require_unprotected(effect, context)
        return await self._count(effect, context)

    async def check(
        self, effect: Effect, request: Any, context: RequestContext
    ) -> PolicyImpact | None:
        """Refuses what a protection forbids or the consent does not cover. Returns the count, if
        that was needed."""
        await self.require_unprotected(effect, context)
        if effect.needs_consent and getattr(request, "validate_only", False):
            return await self._count(effect, context)
        if effect.needs_consent and not request.allow_data_loss:
            impact = await self._count(effect, context)
            require_consent(request, impact, effect.kind)
            return impact
        consent = getattr(request, "consent", b"")
        # A search is too slow to repeat. It stops at the counted offsets, and so finds no more.
        is_search = any(part.count_selected for part in effect.parts)
        if consent and effect.kind is Kind.DELETES:
            require_covered(consent, await self._count(effect, context), effect.kind)
        elif consent and effect.kind is Kind.PURGES and not is_search:
            require_counted(consent, await self._count(effect, context), effect.kind)
        return None

    async def check_call(self, operation: str, request: Message, context: RequestContext) -> None:
        """Checks a call whose event another one writes."""
        await self.check(await self.describer(operation)(request, context), request, context)

    async def require_unprotected(self, effect: Effect, context: RequestContext) -> None:
        for part in effect.parts:
            if (protection := self._protection(effect.kind, part)) is None:
                continue
            if effect.kind is not Kind.SEEKS:
                raise refusal_by(protection)
            if (await self._count(effect, context)).may_delete_data:
                raise refusal_by(protection, "this seek would skip messages")
        if effect.planned is not None:
            await self.losses.check(effect.planned, Deadline.of(context).half(), context.may_list)

    def _protection(self, kind: Kind, part: Part) -> Protection | None:
        catalog = self.losses.catalog
        if kind is Kind.MOVES or not part.records:
            return None
        if (target := find_target(catalog, part.resource)) is None:
            return None  # The service reports that.
        found = protection_of(catalog, target.topic, target.subscription)
        return found if kind is Kind.DELETES else found or backlog_protection(catalog, target.topic)

    async def _count(self, effect: Effect, context: RequestContext) -> PolicyImpact:
        if effect.planned is not None:
            impact = (await self.estimate(effect.planned, context)).concluded()
        else:
            count = partial(self.counter.count, effect.kind, call=context)
            impact = impact_of(await ask_each(effect.parts, count))
        impact.warnings.extend(effect.warnings)
        return impact

    async def estimate(self, planned: PlannedChange, context: RequestContext) -> ImpactReport:
        report = await self.losses.estimator.estimate(planned, Deadline.of(context).half())
        for resource in report.affected().values():
            right = Permission(Action.DESCRIBE, resource.topic, resource.subscription or None)
            if resource.topic and not context.has(right):  # Dead letters have led there.
                resource.queue = resource.topic = resource.subscription = ""
        return report
