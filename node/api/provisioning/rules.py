"""Checks the resources of a definitions file, and compares them with those that exist.

A Resource is a queue if it has `queue`, or else a subscription if it has `subscription`, or else a
topic. Its `storage` configures the topic, and its `delivery` the subscription. `delivery.declared`
has the arguments with which a queue was declared. The command line uses this module too.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy

from google.protobuf.message import Message

from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.field_masks import refuse_unknown_fields
from node.store.metadata.protection import NOT_FOR_TEMPORARY_QUEUES, Protection
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.routing.filter_index import SHARE_SUBSCRIPTION
from node.store.metadata.topics import queue_settings, subscription_settings, topic_settings
from node.store.metadata.topics.delivery_controls import with_kept_controls
from node.store.metadata.topics.model import STREAM_PLACEHOLDER, is_short_name, namespace_of
from node.store.metadata.topics.names import escape, full_name
from node.store.metadata.topics.subscription_settings import bad_config
from node.v1.provisioning_pb2 import Resource
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig

PREVIEWED_CALLS_MAX = 10_000
CHECKED_CALLS_MAX = 200  # in one request
# The cluster chooses these, or they can only rise, or a change moves keys or lifts a protection.
# They therefore stay as they are unless they are given.
KEPT_STORAGE = (
    *("partitions", "replication_factor", "placement", "feature_level", "key_hash"),
    "protected",
)


def key_of(resource: Resource) -> str:
    """Returns the full name of the queue, or else of the topic."""
    if resource.queue:
        return f"{namespace_of(resource.topic)}/{escape(resource.queue)}"
    return resource.topic


def check_resource(resource: Resource) -> None:
    """Raises RequestRefused if a name or a setting is invalid, whatever the cluster contains."""
    if full_name(resource.topic) != resource.topic:
        raise bad_request("topic", "must include its namespace")
    refuse_unknown_fields(resource.storage, "storage")
    level = topic_settings.FEATURE_LEVEL
    if wrong := topic_settings.violations(resource.storage, feature_level_max=level):
        raise bad_config(*wrong[0])
    if resource.HasField("former_queue"):
        escape(resource.former_queue.name)  # raises for an invalid name
    delivery = resource.delivery
    if resource.storage.protected and delivery.declared.auto_delete:
        raise bad_config("protected", NOT_FOR_TEMPORARY_QUEUES)
    if not resource.queue:
        subscription_settings.refuse_declared_fields(delivery, pb.SubscriptionConfig())
    else:
        _check_queue(resource)
    if (resource.queue or resource.subscription) and not delivery.declared.stream:
        if not is_short_name(resource.subscription) or resource.subscription == SHARE_SUBSCRIPTION:
            text = f"{resource.subscription[:200]!r} cannot be the name of a subscription"
            raise RequestRefused("BAD_NAME", text)
        subscription_settings.check(delivery, topic=resource.topic)
        subscription_settings.with_stored_filter(delivery, b"")  # raises for an invalid filter


def _check_queue(resource: Resource) -> None:
    delivery = resource.delivery
    escape(resource.queue)  # raises for an invalid name
    queue_settings.check_values(
        QueueConfig(priority_max=delivery.policy.priority_max), "policy", {}
    )
    # A JMS queue has `priority_max` in `policy`, so that field was checked separately above.
    policy = deepcopy(delivery.policy)
    policy.ClearField("priority_max")
    queue_settings.check_config(delivery.declared, policy)
    if resource.storage.partitions > 1:
        effective = subscription_settings.effective_config(delivery)
        queue_settings.check_partitionable(effective, "partitions")
    if delivery.declared.stream:
        plain = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_STREAM, declared=delivery.declared)
        if delivery != plain or resource.subscription != STREAM_PLACEHOLDER or resource.sqs:
            raise queue_settings.NotForStreams("a subscription or its settings")
    elif delivery.kind != pb.SUBSCRIPTION_KIND_QUEUE:
        raise bad_config("kind", "must be queue")


def check_change(current: Resource, wanted: Resource) -> None:
    """Raises RequestRefused ALREADY_EXISTS if the change cannot be made in place."""
    if is_lifting(current, wanted):
        raise refusal_by(Protection(current.topic), "a definition says `protected: false`")
    fixed = next(_fixed_differences(current, wanted), None)
    if fixed is not None:
        raise RequestRefused("ALREADY_EXISTS", f"it exists with {fixed}, which cannot be changed")
    if current.storage.partitions > 1:
        effective = subscription_settings.effective_config(wanted.delivery)
        queue_settings.check_partitionable(effective, "partitions")


def is_lifting(current: Resource, wanted: Resource) -> bool:
    return (
        wanted.storage.HasField("protected")
        and current.storage.protected > wanted.storage.protected
    )


def _fixed_differences(current: Resource, wanted: Resource) -> Iterator[str]:
    """Describes each setting that differs, but cannot be changed after creation."""
    old = subscription_settings.effective_config(current.delivery)
    new = subscription_settings.effective_config(wanted.delivery)
    only_one_declared = current.delivery.HasField("declared") != wanted.delivery.HasField(
        "declared"
    )
    if only_one_declared or queue_settings.queue_type(old) != queue_settings.queue_type(new):
        yield _contrast("type", type_of(current), type_of(wanted))
    yield from _differences(("topic", "subscription"), current, wanted)
    yield from _differences(subscription_settings.FIXED_FIELDS, current.delivery, wanted.delivery)
    yield from _differences(queue_settings.FIXED_FIELDS, old, new)
    # A shared topic can become dedicated, but not the reverse.
    wants_shared = wanted.storage.placement == pb.PLACEMENT_SHARED
    if wants_shared and "placement" in storage_changes(current, wanted):
        yield difference("placement", current.storage, wanted.storage)


def _differences(names: tuple[str, ...], current: Message, wanted: Message) -> Iterator[str]:
    for name in names:
        if getattr(current, name) != getattr(wanted, name):
            yield difference(name, current, wanted)


def type_of(queue: Resource) -> str:
    """Returns the `type` that the queue has in a definitions file."""
    delivery = queue.delivery
    if not delivery.HasField("declared"):
        return "sqs"
    kind = queue_settings.queue_type(delivery.declared)
    return "jms" if kind == "classic" and delivery.policy.priority_max else kind


def difference(name: str, current: Message, wanted: Message) -> str:
    """Describes a field with both its values, to complete the sentence "It exists with ..."."""
    setting = "type" if name == "stream" else name
    return _contrast(setting, _shown(current, name), _shown(wanted, name))


def _contrast(setting: str, current: str, wanted: str) -> str:
    return f"a different {setting} ({current}, not {wanted})"


def _shown(message: Message, name: str) -> str:
    """Formats a field's value for an error, such as `shared` for PLACEMENT_SHARED."""
    if name == "stream" and isinstance(message, QueueConfig):
        return queue_settings.queue_type(message)
    field = message.DESCRIPTOR.fields_by_name[name]
    value = getattr(message, name)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        names = field.enum_type.values_by_number
        prefix = names[0].name.removesuffix("UNSPECIFIED")
        return str(names[value].name).removeprefix(prefix).lower().replace("_", "-")
    if isinstance(value, bool):
        return str(value).lower()
    return "none" if field.has_presence and not message.HasField(name) else repr(value)


def differing[M: Message](one: M, other: M) -> list[str]:
    """Returns the fields whose values differ. An absent field counts as 0 or empty."""
    names = one.DESCRIPTOR.fields_by_name
    return [name for name in names if getattr(one, name) != getattr(other, name)]


def storage_changes(current: Resource, wanted: Resource) -> list[str]:
    """Returns the update mask for the topic."""
    if not current.HasField("storage"):
        return []
    new = topic_settings.with_defaults(wanted.storage)
    new.replication_factor = max(new.replication_factor, current.least_factor)
    names = differing(topic_settings.with_defaults(current.storage), new)
    return [name for name in names if name not in KEPT_STORAGE or getattr(wanted.storage, name)]


def delivery_changes(current: Resource, wanted: Resource) -> list[str]:
    """Returns the update mask for the subscription."""
    if not current.subscription or current.delivery == wanted.delivery:
        return []
    # Both sides are compared as the catalog would store them, with the defaults filled in.
    old = subscription_settings.stored(current.delivery)
    delivery = with_kept_controls(wanted.delivery, current.delivery)
    new = subscription_settings.stored(subscription_settings.with_stored_filter(delivery, old))
    before = subscription_settings.with_defaults(current.delivery.kind, old)
    after = subscription_settings.with_defaults(wanted.delivery.kind, new)
    names = differing(before, after)
    # The default of this limit depends on other settings. Giving or omitting it is therefore a
    # change, even if its value is the same for now.
    limit = "failed_attempts_max"
    if limit not in names and current.delivery.HasField(limit) != wanted.delivery.HasField(limit):
        names.append(limit)
    return names
