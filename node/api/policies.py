"""Defines the calls of PolicyService, which protocol adapters use as well."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, cast

from node.api.access.admission import Admission, ApiCall
from node.api.access.exchange_rights import exchange_right
from node.api.access.queue_rights import queue_right, require_on_queue
from node.api.access.rules import AUTHENTICATED
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.paging import page
from node.messaging.policies.service import PolicyService
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.transient.queue import ExclusiveQueue
from node.messaging.routing.topology import no_exchange
from node.store.metadata.partition_router import full_name, require_topic
from node.store.metadata.policies import exemptions, topics
from node.store.metadata.policies.matching import Matched, PolicySet
from node.store.metadata.policies.precedence import Settings
from node.store.metadata.policies.queues import (
    exclusive_values,
    strategy_warnings,
    subscription_values,
)
from node.store.metadata.policies.subjects import queue_subject, topic_subject
from node.store.metadata.topics.model import SubscriptionKind
from quorumq.v1 import policies_pb2 as pb


class PolicyApi:
    """Offers each RPC of policies.proto as `await api.policies.rpc_name(request, context)`.

    An empty namespace stands for the caller's.
    """

    def __init__(
        self,
        service: PolicyService,
        queues: NamedQueues,
        admission: Admission,
        previewed: Sequence[object],  # the APIs that have the calls of PreviewRemovalRequest
    ) -> None:
        self._service = service
        self._queues = queues
        self._catalog = admission.catalog
        self._previewed = previewed
        self.set_policy = admission.change("SetPolicy", self._set, _change_rule)
        self.delete_policy = admission.change("DeletePolicy", self._delete, _change_rule)
        self.list_policies = admission.query("ListPolicies", self._list, AUTHENTICATED)
        self.get_effective_settings = admission.query(
            "GetEffectiveSettings", self._effective, self._effective_rule
        )

    async def preview_removal(
        self, request: pb.PreviewRemovalRequest, context: RequestContext
    ) -> pb.PreviewRemovalResponse:
        name = request.WhichOneof("removal") or "delete_topic"  # An empty request is refused.
        context = replace(context, preview="PreviewRemoval")
        impact = await self._call(name)(getattr(request, name), context)
        return pb.PreviewRemovalResponse(impact=impact)

    async def preview_alteration(
        self, request: pb.PreviewAlterationRequest, context: RequestContext
    ) -> pb.PreviewAlterationResponse:
        name = "subscription" if request.HasField("subscription") else "topic"
        context = replace(context, preview="PreviewAlteration")
        impact = await self._call(f"alter_{name}")(getattr(request, name), context)
        return pb.PreviewAlterationResponse(impact=impact)

    def _call(self, name: str) -> ApiCall[Any, pb.PolicyImpact]:
        """A preview passes the admission of the call itself, and so needs the same rights."""
        api = next(one for one in self._previewed if hasattr(one, name))
        return cast(ApiCall[Any, pb.PolicyImpact], getattr(api, name))

    async def _set(
        self, request: pb.SetPolicyRequest, context: RequestContext
    ) -> pb.SetPolicyResponse:
        request.policy.namespace = context.resolve_namespace(request.policy.namespace)
        return await self._service.set(request, Deadline.of(context))

    async def _delete(
        self, request: pb.DeletePolicyRequest, context: RequestContext
    ) -> pb.DeletePolicyResponse:
        request.namespace = context.resolve_namespace(request.namespace)
        return await self._service.delete(request, Deadline.of(context))

    async def _list(
        self, request: pb.ListPoliciesRequest, context: RequestContext
    ) -> pb.ListPoliciesResponse:
        namespace = None if request.all_namespaces else context.resolve_namespace(request.namespace)
        visible = [
            policy
            for policy in (await self._service.current(Deadline.of(context))).policies
            if namespace in (None, policy.namespace)
            and context.has(Permission(Action.DESCRIBE, f"{policy.namespace}/*"))
        ]
        chosen, token = page(
            sorted(visible, key=_sort_key),
            _sort_key,
            size=request.page_size,
            token=request.page_token,
        )
        return pb.ListPoliciesResponse(policies=chosen, next_page_token=token)

    def _effective_rule(
        self, request: pb.GetEffectiveSettingsRequest, context: RequestContext
    ) -> Iterator[Permission]:
        namespace = _namespace(request, context)
        if request.HasField("queue"):
            key = context.queue_key(request.queue, namespace)
            yield queue_right(Action.DESCRIBE, key, self._queues.known(key), context)
        elif request.HasField("exchange"):
            yield exchange_right(Action.DESCRIBE, namespace, request.exchange)
        else:
            topic = _topic_name(request, namespace)
            yield Permission(Action.DESCRIBE, topic, request.subscription or None)

    async def _effective(
        self, request: pb.GetEffectiveSettingsRequest, context: RequestContext
    ) -> pb.GetEffectiveSettingsResponse:
        namespace = _namespace(request, context)
        policies = await self._service.current(Deadline.of(context))
        if request.HasField("queue"):
            return await self._of_queue(
                context.queue_key(request.queue, namespace), policies, context
            )
        if not request.HasField("exchange"):
            return self._of_topic(_topic_name(request, namespace), request.subscription, policies)
        if (exchange := self._catalog.exchange(namespace, request.exchange)) is None:
            raise no_exchange(namespace, request.exchange)
        matched = policies.matching(topics.exchange_subject(self._catalog, exchange))
        return _response(topics.exchange_values(exchange, matched), matched)

    async def _of_queue(
        self, key: str, policies: PolicySet, context: RequestContext
    ) -> pb.GetEffectiveSettingsResponse:
        if (queue := await self._queues.inspect(key, context)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {key}")
        require_on_queue(Action.DESCRIBE, context, queue)
        if not isinstance(queue, ExclusiveQueue):
            return self._of_topic(queue.resource, queue.subscription, policies)
        info = await queue.describe(context, renew=False)
        if info is None or not info.HasField("config"):
            raise RequestRefused("NO_LEADER", f"the node that holds queue {key} does not answer")
        subject = queue.target.subject(self._catalog, info.config)
        matched = policies.matching(subject)
        warnings = list(exemptions.exclusive_warnings(matched))
        warnings += exemptions.type_warnings(policies, subject)
        return _response(exclusive_values(info.config, matched), matched, warnings)

    def _of_topic(
        self, name: str, subscription: str, policies: PolicySet
    ) -> pb.GetEffectiveSettingsResponse:
        """A queue's settings include those of the topic that stores its messages."""
        catalog = self._catalog
        topic = require_topic(catalog, name, None)
        subject = topic_subject(catalog, topic)
        matched = policies.matching(subject)
        settings = topics.attainable_values(
            catalog, topic, topics.topic_values(topic, subject, matched)
        )
        warnings = list(exemptions.topic_warnings(catalog, topic, subject, matched))
        warnings += exemptions.type_warnings(policies, subject)
        if subscription:
            row = catalog.subscription_by_name(topic.number, subscription)
            if row is None or row.kind is not SubscriptionKind.QUEUE:
                text = f"topic {name} has no queue subscription {subscription[:200]}"
                raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
            matched = policies.matching(queue_subject(catalog, row))
            settings |= subscription_values(catalog, row, matched)
            warnings += exemptions.queue_warnings(catalog, row, matched)
            warnings += strategy_warnings(settings)
        return _response(settings, matched, warnings)


def _change_rule(
    request: pb.SetPolicyRequest | pb.DeletePolicyRequest, context: RequestContext
) -> Iterator[Permission]:
    """A pattern can match any name, so a right on a part of the namespace does not suffice."""
    named = request.policy if isinstance(request, pb.SetPolicyRequest) else request
    namespace = context.resolve_namespace(named.namespace)
    right = Permission(Action.ADMIN, f"{namespace}/*")
    yield Permission(Action.ADMIN, effects=(right,)) if named.is_operator else right


def _namespace(request: pb.GetEffectiveSettingsRequest, context: RequestContext) -> str:
    if request.WhichOneof("resource") is None:
        raise bad_request("queue", "or topic or exchange is required")
    if request.subscription and not request.topic:
        raise bad_request("subscription", "needs a topic")
    return context.resolve_namespace_with_topic(request.namespace, request.topic, "topic")


def _topic_name(request: pb.GetEffectiveSettingsRequest, namespace: str) -> str:
    return full_name(request.topic if "/" in request.topic else f"{namespace}/{request.topic}")


def _sort_key(policy: pb.Policy) -> str:
    return f"{policy.namespace}\0{policy.name}\0{int(policy.is_operator)}"


def _response(
    settings: Settings, matched: Matched, warnings: Iterable[str] = ()
) -> pb.GetEffectiveSettingsResponse:
    response = pb.GetEffectiveSettingsResponse(
        settings=pb.PolicySettings(**{name: one.value for name, one in settings.items()}),
        sources={name: one.source for name, one in settings.items()},
        warnings=warnings,
    )
    matched.name_in(response)
    return response
