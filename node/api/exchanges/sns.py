"""Defines the calls with which the SNS adapter finds and changes topics and subscriptions.

They have the rights of the exchanges and bindings that store them. A change names the state that
its caller has seen, and returns False if another change came first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.exchange_rights import exchange_right
from node.api.access.rules import denied, require
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.exchanges.topology_listing import may_see, may_see_binding, owner_right
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.base.work.pace import paced
from node.base.work.steps import Steps
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.sns import attributes as subscription_attributes
from node.messaging.routing.sns import changes, model
from node.messaging.routing.sns.changes import Rebinding
from node.messaging.routing.sns.forms import DEDUPLICATION_PERIOD_MS, arn_prefix, group_dedup_id
from node.messaging.routing.sns.model import (
    FIFO_SUFFIX,
    QUEUE_ARN,
    SUBSCRIPTION_ID,
    TOPIC_NAME,
    SnsTopic,
    dead_letter_arn,
    exchange_name,
    topic_arguments,
)
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.routing.model import SNS_TOPIC_BYTES_MAX, StoredBinding
from quorumq.v1 import queues_pb2
from quorumq.v1 import routing_pb2 as pb

__all__ = [
    "DEDUPLICATION_PERIOD_MS",
    "FIFO_SUFFIX",
    "QUEUE_ARN",
    "SUBSCRIPTION_ID",
    "TOPIC_NAME",
    "SnsApi",
    "SnsSubscription",
    "SnsTopic",
    "arn_prefix",
    "dead_letter_arn",
    "exchange_name",
    "group_dedup_id",
    "subscription_attributes",
    "topic_arguments",
]


_REJECTING = queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH, queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX


@dataclass(frozen=True, slots=True)
class SnsSubscription:
    """Has the attributes that were set, and also `Id` and `Endpoint`."""

    topic: SnsTopic
    queue: str
    attributes: Mapping[str, str]

    @property
    def position(self) -> str:
        """Returns what a listing continues after."""
        return f"{self.topic.exchange.name} {self.queue}"


class SnsApi:
    """Works in the caller's namespace. Its methods raise RequestRefused."""

    def __init__(
        self,
        core: RoutingCore,
        admission: Admission,
        binding_rights: Callable[[Sequence[StoredBinding]], Iterator[Permission]],
    ) -> None:
        self._core = core
        self._catalog = core.catalog
        self._admission = admission
        self._binding_rights = binding_rights

    async def topic(self, name: str, context: RequestContext) -> SnsTopic | None:
        """Needs any right on the topic."""
        exchange = exchange_name(name)
        with AS_REFUSALS, await self._admission.admit("GetExchange", context) as ticket:
            if context.authorizer is not None:
                right = exchange_right(Action.DESCRIBE, context.namespace, exchange)
                await self._admission.authorize(ticket, None, lambda *_: [right])
            row = await self._core.topology.find(context.namespace, exchange, Deadline.of(context))
            return model.topic_of(row)

    async def topics(self, context: RequestContext, after: str, count: int) -> list[SnsTopic]:
        """Returns the first visible topics whose exchanges follow a name."""
        namespace = context.namespace

        def visible(name: str) -> SnsTopic | None:
            topic = model.topic_of(self._catalog.exchange(namespace, name))
            return topic if topic and may_see(context, namespace, name) else None

        with AS_REFUSALS, await self._admission.admit("ListExchanges", context):
            await self._core.topology.refresh(Deadline.of(context))
            rows = self._catalog.exchanges.values()
            names = sorted(row.name for row in rows if row.namespace == namespace)
            return await _first(visible, (name for name in names if name > after), count)

    async def change_topic(
        self,
        seen: SnsTopic,
        attributes: Mapping[str, str],
        tags: Mapping[str, str],
        context: RequestContext,
    ) -> bool:
        """Needs `admin` on the topic."""
        exchange = seen.exchange
        text = topic_arguments(seen.name, attributes, tags, exchange.arguments_json)
        if len(text.encode()) > SNS_TOPIC_BYTES_MAX:
            raise bad_request("attributes", f"may have {SNS_TOPIC_BYTES_MAX} bytes with the tags")
        return await self._admission.run_change(
            "SetTopicAttributes",
            context,
            pb.GetExchangeRequest(name=exchange.name, namespace=exchange.namespace),
            lambda: [exchange_right(Action.ADMIN, exchange.namespace, exchange.name)],
            lambda: self._core.topology.set_arguments(exchange, text, Deadline.of(context)),
        )

    def subscription_count(self, topic: SnsTopic) -> int:
        return sum(map(model.is_subscription, self._bindings_of(topic)))

    def may_find_full_queue(self, topic: SnsTopic) -> Steps[bool]:
        """Returns False if no queue behind the topic rejects messages when it is full."""
        for row in list(self._bindings_of(topic)):
            yield
            queue = self._core.router.queue(row.queue_key) if row.queue_key else None
            if not row.queue_key or (queue and queue.target):
                return True  # Such destinations are not examined.
            if queue and self.rejects_when_full(queue.topic_id):
                return True
        return False

    def rejects_when_full(self, topic_id: str) -> bool:
        topic = self._catalog.topic_by_id(topic_id)
        for queue in self._catalog.queues_of(topic.number) if topic else ():
            rules = settings_with_policies(self._catalog, queue).rules
            if rules is not None and rules.overflow in _REJECTING:
                return True
        return False

    def subscription_of_queue(self, topic: SnsTopic, queue: str) -> SnsSubscription | None:
        """Checks no right, so the caller must pass the result to `change_subscription` first."""
        wanted = model.subscription_binding(topic.exchange.namespace, topic.exchange.name, queue)
        row = self._catalog.binding_by_identity.get(wanted.identity)
        return _subscription(topic, row) if row and row.sns_attributes else None

    def subscription(
        self, topic: SnsTopic, subscription_id: str, context: RequestContext
    ) -> SnsSubscription | None:
        """Needs any right on the subscription's queue, or `admin` on the topic."""
        wanted = subscription_id.encode()
        for row in self._bindings_of(topic):
            if wanted in row.sns_attributes and model.is_subscription(row):
                found = _subscription(topic, row)
                if found.attributes.get("Id") != subscription_id:
                    continue
                if not may_see_binding(self._core, row, context):
                    raise denied(f"{context.principal.name} has no right on the subscribed queue")
                return found
        return None

    async def subscriptions(
        self, topic: SnsTopic | None, context: RequestContext, after: str, count: int
    ) -> list[SnsSubscription]:
        """Returns the first visible subscriptions of one topic or of all, after a `position`."""
        namespace = context.namespace

        def visible(row: StoredBinding) -> SnsSubscription | None:
            source = model.topic_of(self._catalog.exchange(namespace, row.source))
            is_visible = model.is_subscription(row) and may_see_binding(self._core, row, context)
            return _subscription(source, row) if source and is_visible else None

        def candidates(sources: Iterable[str]) -> Iterator[StoredBinding]:
            last_source, _, last_queue = after.partition(" ")
            for source in sorted(name for name in sources if name >= last_source):
                rows = self._catalog.bindings_from(namespace, source).values()
                start = last_queue if source == last_source else ""
                later = (row for row in rows if row.destination > start)
                yield from sorted(later, key=lambda row: row.destination)

        with AS_REFUSALS, await self._admission.admit("ListBindings", context):
            await self._core.topology.refresh(Deadline.of(context))
            exchanges = [topic.exchange] if topic else self._catalog.exchanges.values()
            sources = [row.name for row in exchanges if row.namespace == namespace]
            return await _first(visible, candidates(sources), count)

    async def change_subscription(
        self, seen: SnsSubscription | None, wanted: SnsSubscription | None, context: RequestContext
    ) -> bool:
        """Creates, changes or deletes a subscription. It needs the rights of a binding to the
        queue, and to the dead-letter queue of `wanted`. The topic's owner may delete any."""
        new = _rows_of(wanted)
        row = (new or _rows_of(seen))[0]
        is_done = False

        def rights() -> Iterator[Permission]:
            if not new and context.has(owner_right(row)):
                return iter([owner_right(row)])
            return self._binding_rights(new or [row])

        def plan() -> Rebinding:
            nonlocal is_done
            require(context, rights())
            stored = changes.stored_rows(self._catalog, row)
            current = model.attributes_of(stored[0]) if stored else None
            is_done = current in (seen and seen.attributes, wanted and wanted.attributes)
            is_unchanged = [replace(one, number=0) for one in stored] == new
            if not is_done or (is_unchanged and not self._catalog.mirrors_of(row)):
                return (), ()
            existing = self._catalog.binding_by_identity
            return [
                *stored,
                *(existing[one.identity] for one in new if one.identity in existing),
            ], new

        audited = pb.BindRequest(namespace=row.namespace)
        for one in new or [row]:
            audited.bindings.add(source=one.source, queue=one.destination)
        await self._admission.run_change(
            "Subscribe" if new else "Unsubscribe",
            context,
            audited,
            rights,
            lambda: self._core.topology.rebind(plan, Deadline.of(context)),
        )
        return is_done

    def _bindings_of(self, topic: SnsTopic) -> Iterable[StoredBinding]:
        return self._catalog.bindings_from(topic.exchange.namespace, topic.exchange.name).values()


def _subscription(topic: SnsTopic, row: StoredBinding) -> SnsSubscription:
    return SnsSubscription(topic, row.destination, model.attributes_of(row))


def _rows_of(subscription: SnsSubscription | None) -> list[StoredBinding]:
    if subscription is None:
        return []
    exchange = subscription.topic.exchange
    row = model.subscription_binding(exchange.namespace, exchange.name, subscription.queue)
    return model.bindings_of(model.with_attributes(row, subscription.attributes))


async def _first[T, R](convert: Callable[[T], R | None], items: Iterable[T], count: int) -> list[R]:
    """Returns the first results that are not None."""
    found: list[R] = []
    async for item in paced(items):
        if (result := convert(item)) is not None:
            found.append(result)
            if len(found) == count:
                break
    return found
