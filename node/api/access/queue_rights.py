"""States the permissions on named queues, which ACL entries name like topics."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from node.api.access.exchange_rights import dead_letter_rights
from node.api.access.rules import amounting_to, require
from node.api.auth import server_named
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from node.messaging.queues.spec import QueueSpec
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1 import queues_pb2 as pb


def queue_right(
    action: Action, key: str, queue: QueueHandle | None, context: RequestContext
) -> Permission:
    """Returns the permission for an action on a queue. `key` is the queue's namespace and escaped
    name, which counts as a topic name if the queue does not exist.

    The creator of a server-named queue declares and deletes it with the right `consume`, which it
    has without an entry. With `admin` it could also add partitions and subscriptions.
    """
    topic = queue.resource if queue else key
    subscription = (queue.subscription or None) if queue else SUBSCRIPTION
    if action is not Action.ADMIN:
        return Permission(action, topic, subscription, alias=key)
    if context.authorizer is not None and context.authorizer.is_owner(context.principal, topic):
        return Permission(Action.CONSUME, topic, subscription)
    effect = Permission(action, topic, subscription, alias=key)
    return Permission(action, topic, alias=key, effects=(effect,))


def declaring(right: Permission, *, exists: bool, forwards: bool) -> Permission:
    """Narrows the `admin` right of a declaration, so that deny entries of unrelated actions do not
    refuse it. The right stays as it is for a queue that `forwards` messages elsewhere."""
    if forwards or right.action is not Action.ADMIN:
        return right
    return amounting_to(replace(right, effects=()), Action.DESCRIBE if exists else Action.CREATE)


def with_chosen_name(key: str, spec: QueueSpec) -> QueueSpec:
    """Marks a queue whose name a client has chosen, if it could pass for a generated one."""
    if not server_named.has_owner(key):
        return spec
    return replace(spec, attributes={**spec.attributes, server_named.CHOSEN_ATTRIBUTE: b""})


def naming_subscriptions(spec: QueueSpec, context: RequestContext) -> QueueSpec:
    """Lets an admitted caller give a name to a subscription of a topic that it administers."""
    return replace(spec, may_name=lambda topic: context.has(Permission(Action.ADMIN, topic)))


def require_on_queue(action: Action, context: RequestContext, queue: QueueHandle) -> None:
    """Checks a right again, because admission may not have known the queue's topic."""
    if context.authorizer is not None:
        require(context, [queue_right(action, queue.key, queue, context)])


def forwarding_rights(
    catalog: TopicTables, namespace: str, request: pb.DeclareQueueRequest
) -> Iterator[Permission]:
    """Yields what a declaration needs for the dead-letter exchanges of its config and policy."""
    # A policy can replace the exchange or the routing key alone, and can be removed later.
    effective = pb.QueueConfig()
    for part in (request.config, request.policy):
        effective.MergeFrom(part)
        yield from dead_letter_rights(catalog, namespace, effective)
