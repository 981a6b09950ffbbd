"""Previews calls: builds the catalog that they would leave, and evaluates it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.exchanges.topology_listing import stored_exchange, with_arguments
from node.api.provisioning import rules
from node.api.provisioning.demands import declared_resource
from node.api.provisioning.trial import CallTrial
from node.api.queues.calls import QueueApi
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, check_within
from node.base.work.pace import paced
from node.messaging.policies.impact_estimate import Estimate
from node.messaging.policies.protected_losses import refuse_protected_losses
from node.messaging.policies.service import PolicyService
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.routing.topology import check_binding
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.topics.delivery_controls import with_kept_controls
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic, namespace_of
from node.store.metadata.topics.subscription_settings import stored
from node.v1 import provisioning_pb2 as pb
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.policies_pb2 import Policy, PolicyImpact
from quorumq.v1.queues_pb2 import DeclareQueueRequest


@dataclass(eq=False, repr=False)
class CallPreview:
    trial: CallTrial
    policies: PolicyService
    queues: QueueApi

    async def of_calls(
        self, request: pb.PreviewCallsRequest, context: RequestContext
    ) -> pb.PreviewCallsResponse:
        check_within("calls", len(request.calls), 0, rules.PREVIEWED_CALLS_MAX)
        deadline = Deadline(Deadline.of(context).left_s() / 2)
        await self.policies.current(deadline)
        plan = _Plan(self.policies, context, deadline)
        async for call in paced(request.calls):
            try:
                await self.trial.authorize(call, context)
                if request.fails_if_refused and call.HasField("declare_queue"):
                    self.queues.check_declaration(call.declare_queue, context)
                await plan.add(call)
            except RequestRefused:  # A refused call changes nothing.
                if request.fails_if_refused:
                    raise
        report = (await plan.estimate(counts_own_settings=True)).report
        impact = report.concluded(planned=plan.new_ids)
        response = pb.PreviewCallsResponse(impact=impact, routes=report.routes)
        for key, resource in report.affected().items():
            response.resources.add(impact=resource, is_endangered=key in report.endangered)
        return response

    async def of_resource(
        self, request: pb.PutResourceRequest, context: RequestContext
    ) -> PolicyImpact:
        plan = _Plan(self.policies, context, Deadline(Deadline.of(context).left_s() / 2))
        plan.put_resource(request.resource)
        return await plan.impact(counts_own_settings=True)


async def impact_of_row(
    policies: PolicyService, altered: Topic | Subscription, context: RequestContext
) -> PolicyImpact:
    """Estimates what a topic or subscription loses if it gets the settings of `altered`."""
    plan = _Plan(policies, context, Deadline(Deadline.of(context).left_s() / 2))
    plan.put_row(altered)
    return await plan.impact(counts_own_settings=True)


async def impact_of_declaration(
    policies: PolicyService, request: DeclareQueueRequest, context: RequestContext
) -> PolicyImpact:
    """Estimates what an existing queue loses if it gets the request's own policy."""
    plan = _Plan(policies, context, Deadline(Deadline.of(context).left_s() / 2))
    await plan.add(pb.PlannedCall(declare_queue=request))
    return await plan.impact()


class _Plan:
    """Makes calls on a planned catalog. Its methods raise RequestRefused."""

    def __init__(
        self, policies: PolicyService, context: RequestContext, deadline: Deadline
    ) -> None:
        self._policies = policies
        self._context = context
        self._deadline = deadline
        self._catalog = PlannedCatalog(policies.router.catalog)
        self.new_ids = self._catalog.new_ids
        self._present_queues = QueueDirectory(policies.router.catalog)
        self._now_ms = policies.wall_ms()
        self._namespaces: set[str] = set()  # in which the calls may affect any queue

    async def estimate(self, *, counts_own_settings: bool = False) -> Estimate:
        estimate = await self._policies.estimator.estimate(
            self._catalog,
            self._namespaces,
            self._now_ms,
            self._deadline,
            counts_own_settings=counts_own_settings,
        )
        for resource in estimate.report.affected().values():
            right = Permission(Action.DESCRIBE, resource.topic, resource.subscription or None)
            if resource.topic and not self._context.has(right):  # Dead letters have led there.
                resource.queue = resource.topic = resource.subscription = ""
        return estimate

    async def impact(self, *, counts_own_settings: bool = False) -> PolicyImpact:
        """Refuses what a protection forbids, so that nobody is asked to confirm it."""
        estimate = await self.estimate(counts_own_settings=counts_own_settings)
        refuse_protected_losses(estimate, self._context.may_list)
        return estimate.report.concluded()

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
                await self._policies.plan(catalog, request.policy, self._now_ms, self._deadline)
            case "delete_policy":
                named = Policy(name=request.name, is_operator=request.is_operator)
                named.namespace = self._enter(request.namespace)
                await self._policies.plan(
                    catalog, named, self._now_ms, self._deadline, deletes=True
                )

    def put_row(self, row: Topic | Subscription) -> None:
        self._catalog.put(row)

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
            config = SubscriptionConfig.FromString(row.settings)
            config.policy.CopyFrom(request.policy)
            self._catalog.put(replace(row, settings=stored(config)))

    def _enter(self, given: str) -> str:
        """Resolves the namespace of a call, and notes it for the estimate."""
        namespace = self._context.resolve_namespace(given)
        self._namespaces.add(namespace)
        return namespace
