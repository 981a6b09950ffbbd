"""Serves the creations that have `keep_existing`, with which applications declare what they use.

An application declares its topics, subscriptions, queues and exchanges at each start. That must not
undo an operator's changes or fail because of them, and must not need the right to create or purge
what already exists. A declaration is therefore first answered by a query, which changes no setting
and needs only `describe`. The ordinary creation, with all its rights, runs only if the query finds
nothing.

A setting that nobody can alter is no operator's change. If the declaration asks for another value
of one, it fails, since the application would not get the behaviour that it relies on.
"""

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import Message

from node.api.access.admission import ApiCall
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.rpc.field_masks import refuse_others
from node.delivery.subscriptions.service import AdminSubscriptions
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.public_rows import subscription_info, topic_info
from node.store.metadata.topics import queue_settings, subscription_settings
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeclareQueueResponse, QueueInfo
from quorumq.v1.routing_pb2 import DeclareExchangeRequest

_MISSING: Final = ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND", "EXCHANGE_NOT_FOUND")

type _Declaration = (
    pb.CreateTopicRequest
    | pb.CreateSubscriptionRequest
    | DeclareQueueRequest
    | DeclareExchangeRequest
)


def keeping_existing[Q: _Declaration, R](
    create: ApiCall[Q, R], find: ApiCall[Q, R | None]
) -> ApiCall[Q, R]:
    """Returns a call that tries `find` before `create` if the request has `keep_existing`.

    `find` returns None, or raises that the resource is missing, to leave the request to `create`.
    """

    async def existing(request: Q, context: RequestContext) -> R | None:
        with ignoring(*_MISSING):
            return await find(request, context)
        return None

    async def declare(request: Q, context: RequestContext) -> R:
        is_dry_run = context.preview or context.trial is not None
        if is_dry_run or not request.keep_existing:
            return await create(request, context)
        if (found := await existing(request, context)) is not None:
            return found
        try:
            return await create(request, context)
        except RequestRefused as refused:
            # Another program may have created it meanwhile, with other settings.
            has_lost_race = refused.reason == "ALREADY_EXISTS"
            if has_lost_race and (found := await existing(request, context)) is not None:
                return found
            raise

    return declare


async def find_topic(
    access: CatalogAccess, request: pb.CreateTopicRequest, context: RequestContext
) -> pb.CreateTopicResponse:
    """A caller who has rights only on a subscription does not get the topic's settings."""
    topic = await access.topic(request.name, None, Deadline.of(context))
    info = pb.TopicInfo(name=topic.name, topic_id=topic.topic_id)
    if context.has(Permission(Action.DESCRIBE, topic.name)):
        info = topic_info(topic)
    return pb.CreateTopicResponse(topic=info, already_existed=True)


async def find_subscription(
    subscriptions: AdminSubscriptions,
    request: pb.CreateSubscriptionRequest,
    context: RequestContext,
) -> pb.CreateSubscriptionResponse:
    access = subscriptions.access
    deadline = Deadline.of(context)
    topic, row = await access.subscription(request.topic, request.name, None, deadline)
    info = subscription_info(access.catalog, topic, row, subscriptions.router.wall_ms())
    asked = _named(request.config, subscription_settings.FIXED_FIELDS)
    _refuse_differences(f"subscription {row.name}", asked, request.config, info.config)
    # The creation may have been interrupted before it reached every partition.
    await subscriptions.begin(topic, row, deadline)
    return pb.CreateSubscriptionResponse(subscription=info, already_existed=True)


def kept_queue(request: DeclareQueueRequest, queue: QueueInfo) -> DeclareQueueResponse | None:
    """Returns None if the request would change the queue, or if a connection owns it."""
    replaces_policy = request.HasField("policy") and request.policy != queue.policy
    records_arguments = request.config.HasField("arguments_json")
    if replaces_policy or records_arguments or queue.HasField("exclusive_node_id"):
        return None
    named = _named(request.config, (*queue_settings.FIXED_FIELDS, "message_groups"))
    # These two decide whether messages are kept, so their absence counts too.
    asked = {"stream", "auto_delete", *named}
    _refuse_differences(f"queue {queue.name}", asked, request.config, queue.config)
    return DeclareQueueResponse(queue=queue, already_existed=True)


def _named(config: Message, settings: Iterable[str]) -> list[str]:
    return [name for name in settings if getattr(config, name)]


def _refuse_differences[M: Message](what: str, settings: Iterable[str], asked: M, there: M) -> None:
    def only_these(config: M) -> M:
        return type(config)(**{name: getattr(config, name) for name in settings})

    refuse_others(what, asked=only_these(asked), there=only_these(there))
