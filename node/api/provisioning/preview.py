"""Previews calls: builds the catalog that they would leave, and evaluates it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from node.api.consent.effects import Effect, Kind
from node.api.consent.gate import Gate
from node.api.context import RequestContext
from node.api.exchanges.topology_listing import stored_exchange, with_arguments
from node.api.provisioning import rules
from node.api.provisioning.demands import declared_resource
from node.api.provisioning.trial import CallTrial
from node.api.queues.calls import QueueApi
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, check_within
from node.base.work.pace import paced
from node.messaging.policies.impact_estimate import PlannedChange
from node.messaging.policies.service import PolicyService, named_by
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.routing.topology import check_binding
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.topics.delivery_controls import with_kept_controls
from node.store.metadata.topics.model import SubscriptionKind, namespace_of
from node.store.metadata.topics.subscription_settings import stored, with_own_policy
from node.v1 import provisioning_pb2 as pb
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.policies_pb2 import PolicyImpact
from quorumq.v1.queues_pb2 import DeclareQueueRequest


@dataclass(eq=False, repr=False)
class CallPreview:
    trial: CallTrial
    policies: PolicyService
    queues: QueueApi
    gate: Gate

    async def of_calls(
        self, request: pb.PreviewCallsRequest, context: RequestContext
    ) -> pb.PreviewCallsResponse:
        check_within("calls", len(request.calls), 0, rules.PREVIEWED_CALLS_MAX)
        await self.policies.current(Deadline.of(context).half())
        plan = _Plan(self.policies, context)
        async for call in paced(request.calls):
            try:
                await self.trial.authorize(call, context)
                if request.fails_if_refused and call.HasField("declare_queue"):
                    self.queues.check_declaration(call.declare_queue, context)
                await plan.add(call)
            except RequestRefused:  # A refused call changes nothing.
                if request.fails_if_refused:
                    raise
        report = await self.gate.estimate(plan.change, context)
        impact = report.concluded(planned=plan.change.catalog.new_ids)
        response = pb.PreviewCallsResponse(impact=impact, routes=report.routes)
        for key, resource in report.affected().items():
            response.resources.add(impact=resource, is_endangered=key in report.endangered)
        return response

    async def check_resource(
        self, request: pb.PutResourceRequest, context: RequestContext
    ) -> PolicyImpact | None:
        """Passes the change of a resource through the gate as a whole, before any of its steps."""
        plan = _Plan(self.policies, context)
        plan.put_resource(request.resource)
        effect = Effect(Kind.ALTERS, planned=plan.change, needs_consent=True)
        return await self.gate.check(effect, request, context)


class _Plan:
    """Makes calls on a planned catalog. Its methods raise RequestRefused."""

    def __init__(self, policies: PolicyService, context: RequestContext) -> None:
        self._policies = policies
        self._context = context
        self._deadline = Deadline.of(context).half()
        self._catalog = PlannedCatalog(policies.router.catalog)
        self._present_queues = QueueDirectory(policies.router.catalog)
        self._namespaces: set[str] = set()
        self.change = PlannedChange(self._catalog, policies.wall_ms(), self._namespaces)

    async def add(self, call: pb.PlannedCall) -> None:
        catalog = self._catalog
        context = self._context
        name = call.WhichOneof("request") or ""
        request = getattr(call, name)
        match name:
            case "put_resource":
                rules.check_resource(request.resource)
                self._enter(namespace_of(request.resource.topic))
                self.put_resource(request.resource)
            case "declare_queue":
                self._enter(request.namespace)
                self._declare_queue(request)
            case "delete_queue":
                key = context.queue_key(request.name, self._enter(request.namespace))
                if queue := self._present_queues.get(key):
                    catalog.drop(catalog.subscription_by_id(queue.subscription_id))
            case "delete_subscription":
                if topic := catalog.topic_by_name(context.qualify(request.topic)):
                    catalog.drop(catalog.subscription_by_name(topic.number, request.name))
            case "delete_topic":
                catalog.drop(catalog.topic_by_name(context.qualify(request.name)))
            case "declare_exchange":
                wanted = stored_exchange(request, context)
                current = catalog.exchange(self._enter(request.namespace), wanted.name)
                catalog.put(current.declared_again(wanted) if current else wanted)
            case "delete_exchange":
                catalog.drop(catalog.exchange(self._enter(request.namespace), request.name))
            case "bind":
                for row in await with_arguments(request, context):
                    if source := catalog.exchange(self._enter(row.namespace), row.source):
                        check_binding(source.kind, row)
                        catalog.put(row)
            case "unbind":
                self._enter(request.namespace)
                for row in await with_arguments(request, context):
                    catalog.drop(catalog.binding_by_identity.get(row.identity))
            case "set_policy":
                request.policy.namespace = self._enter(request.policy.namespace)
                self._policies.prepare(request.policy)
                await self._policies.plan(self.change, request.policy, self._deadline)
            case "delete_policy":
                request.namespace = self._enter(request.namespace)
                named = named_by(request)
                await self._policies.plan(self.change, named, self._deadline, deletes=True)

    def put_resource(self, wanted: pb.Resource) -> None:
        catalog = self._catalog
        storage = wanted.storage.SerializeToString()
        existing = catalog.topic_by_name(wanted.topic)
        topic = existing or catalog.add_topic(wanted.topic, storage)
        row = catalog.subscription_by_name(topic.number, wanted.subscription)
        key = rules.key_of(wanted)
        queue = self._present_queues.get(key) if wanted.queue else None
        if not wanted.subscription or (queue and queue.owns_topic):
            partitions = max(topic.partitions, wanted.storage.partitions)
            catalog.put(replace(topic, settings=storage, partitions=partitions))
        if not wanted.subscription:
            return
        if row is None:
            is_stream = wanted.delivery.kind == int(SubscriptionKind.STREAM)
            kind = SubscriptionKind.STREAM if is_stream else SubscriptionKind.QUEUE
            row = catalog.add_subscription(topic, wanted.subscription, kind)
        delivery = with_kept_controls(wanted.delivery, SubscriptionConfig.FromString(row.settings))
        catalog.put(replace(row, settings=stored(delivery)))
        if wanted.queue and not (queue or catalog.object_by_name(QUEUE_KIND, key)):
            catalog.add_queue(key, wanted.queue, topic, row, owns_topic=existing is None)

    def _declare_queue(self, request: DeclareQueueRequest) -> None:
        """A repeated declaration can change only the queue's own policy."""
        wanted = declared_resource(request, self._context)
        queue = self._present_queues.get(wanted.topic)
        row = self._catalog.subscription_by_id(queue.subscription_id) if queue else None
        if row is None:
            self.put_resource(wanted)
        elif request.HasField("policy"):
            self._catalog.put(replace(row, settings=with_own_policy(row.settings, request.policy)))

    def _enter(self, given: str) -> str:
        """Resolves the namespace of a call, and notes it for the estimate."""
        namespace = self._context.resolve_namespace(given)
        self._namespaces.add(namespace)
        return namespace
