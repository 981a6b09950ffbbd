"""Converts topics, subscriptions and queues between their form in a file and `Resource`.

The `type` of a queue selects the settings that a client of its protocol would create it with. The
result is called the *usual* queue. The mappings `policy`, `delivery` and `storage` hold what
differs from it.

In a Resource, `storage` has the settings of the topic and `delivery` those of the subscription.
`delivery.declared` has what a client declared the queue with. Each `read_` function parses an entry
of the file, and the matching `write_` function produces one for an export.
"""

from __future__ import annotations

import json
from copy import deepcopy
from typing import Any

from node.api.context import RequestContext
from node.api.destinations.queue_specs import queue_spec as jms_spec
from node.api.provisioning import rules
from node.definitions.parse.document import Document, Fields, Value, written
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from node.messaging.queues.spec import QueueSpec, spec_of, storage_config
from node.protocols.amqp import arguments as amqp
from node.protocols.kafka.admin.config_types import NATIVE_SETTINGS, topic_config
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.sqs import queue_attributes, sqs_queue, tag_rules
from node.protocols.sqs.errors import SqsError
from node.store.metadata.topics.model import STREAM_PLACEHOLDER, is_short_name, namespace_of
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.queue_settings import check_config
from node.v1.provisioning_pb2 import Resource
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig

_TYPES = (*amqp.QUEUE_TYPES, "jms", "sqs")
# Fields of QueueConfig that a file cannot set, and those whose default depends on the queue type.
_IMPLIED = ("stream", "shows_delivery_count", "arguments_json", "arguments_added_later")
_TYPE_DEFAULTS = ("default_delivery_limit", "high_priority_from")


def read_namespace(fields: Fields) -> str:
    return RequestContext().resolve_namespace(fields.text("namespace", ""))


def read_topic_name(fields: Fields, key: str) -> str:
    """Accepts `NAMESPACE/NAME` as well as a separate namespace."""
    return qualified(fields.require(key), fields.text("namespace", ""))


def qualified(value: Value, namespace: str) -> str:
    """Returns a topic's name as NAMESPACE/NAME."""
    own_namespace, _, name = value.text().rpartition("/")
    if own_namespace and namespace not in ("", own_namespace):
        raise value.error(f"is not in the namespace {namespace}")
    return f"{own_namespace or namespace or 'default'}/{name}"


def named(name: str, namespace: str, key: str = "name") -> Document:
    return {key: name} if namespace == "default" else {key: name, "namespace": namespace}


def named_topic(full_name: str, key: str) -> Document:
    namespace, _, name = full_name.partition("/")
    return named(name, namespace, key)


def optional(**parts: object) -> Document:
    """Returns the parts that are not empty."""
    return {name: part for name, part in parts.items() if part}


# --- topics and subscriptions --------------------------------------------------------------------


def read_topic(fields: Fields) -> Resource:
    topic = Resource(topic=read_topic_name(fields, "name"), storage={})
    fields.fill(topic.storage)
    fields.fill_from("former_queue", topic.former_queue)
    _read_kafka_configs(fields, topic)
    rules.check_resource(topic)
    return topic


def write_topic(topic: Resource) -> Document:
    settings = _written_storage(topic, pb.TopicConfig(), pb.PLACEMENT_DEDICATED)
    settings |= optional(former_queue=written(topic.former_queue))
    return named_topic(topic.topic, "name") | settings | _written_kafka_configs(topic)


def _read_kafka_configs(fields: Fields, resource: Resource) -> None:
    for name, value in fields.entries("kafka_configs").items():
        if name in NATIVE_SETTINGS:
            raise value.error(f"is set through {NATIVE_SETTINGS[name]}")
        with value.blamed(KafkaRefused):
            resource.kafka_configs[name] = topic_config(name).checked(name, value.text())


def _written_kafka_configs(resource: Resource) -> Document:
    names = sorted(resource.kafka_configs.keys() - NATIVE_SETTINGS.keys())
    return optional(kafka_configs={name: resource.kafka_configs[name] for name in names})


def _written_storage(resource: Resource, base: pb.TopicConfig, placement: int) -> Document:
    """Leaves out what the cluster has chosen, so that the file also fits one of another size."""
    storage = resource.storage
    is_usual = {
        "feature_level": True,
        "partitions": storage.partitions == 1,
        "replication_factor": resource.has_default_factor,
        "placement": storage.placement == placement,
    }
    return written(storage, base, without=[name for name in is_usual if is_usual[name]])


def read_subscription(fields: Fields) -> Resource:
    name = fields.require("name")
    if not is_short_name(name.text()):
        raise name.error("must have 1 to 200 characters of A-Za-z0-9._-")
    resource = Resource(topic=read_topic_name(fields, "topic"), subscription=name.text())
    resource.delivery.kind = pb.SUBSCRIPTION_KIND_QUEUE
    fields.fill(resource.delivery)
    return _completed(fields, resource)


def write_subscription(resource: Resource) -> Document:
    identity = {"name": resource.subscription} | named_topic(resource.topic, "topic")
    return identity | written(resource.delivery)


def _completed(fields: Fields, resource: Resource) -> Resource:
    """Reads the fields that subscriptions and queues have in common, and checks the result."""
    resource.starts_earliest = fields.choice("start", ("latest", "earliest")) == "earliest"
    qualify_dead_letter_topic(resource, namespace_of(resource.topic))
    rules.check_resource(resource)
    return resource


def qualify_dead_letter_topic(resource: Resource, namespace: str) -> None:
    name = resource.delivery.dead_letter_topic
    if name and "/" not in name:
        resource.delivery.dead_letter_topic = f"{namespace}/{name}"


# --- queues --------------------------------------------------------------------------------------


def read_queue(fields: Fields) -> Resource:
    name = fields.require("name").text()
    namespace = read_namespace(fields)
    kind = fields.choice("type", _TYPES)
    config = QueueConfig() if kind == "sqs" else _read_config(fields, kind)
    queue = _usual_queue(kind, namespace, name, config, _read_sqs(fields, name, kind))
    if kind not in ("sqs", "stream"):
        policy = deepcopy(queue.delivery.policy)
        fields.fill_from("policy", policy)
        _set_policy(queue, policy)
    if (topic := fields.take("topic")) is not None:
        queue.topic = qualified(topic, namespace)
    queue.subscription = fields.text("subscription", _usual_subscription(queue))
    fields.fill_from("delivery", queue.delivery)
    fields.fill_from("storage", queue.storage)
    _read_kafka_configs(fields, queue)
    return _completed(fields, queue)


def write_queue(queue: Resource) -> Document:
    namespace, _, topic = queue.topic.partition("/")
    config = queue.delivery.declared
    kind = rules.type_of(queue)
    usual = _usual_queue(kind, namespace, queue.queue, config, queue.sqs)
    document = named(queue.queue, namespace)
    if kind != "classic":
        document["type"] = kind
    if kind != "sqs":
        document |= _written_config(config, kind, with_spellings=True)
    attributes, labels = (dict(sorted(one.items())) for one in sqs_queue.decoded(queue.sqs))
    policy = written(queue.delivery.policy, usual.delivery.policy)
    document |= optional(attributes=attributes, tags=labels, policy=policy)
    _set_policy(usual, queue.delivery.policy)  # What the policy implies is not written again.
    if queue.topic != usual.topic:
        document["topic"] = topic
    if queue.subscription != _usual_subscription(queue):
        document["subscription"] = queue.subscription
    document |= optional(delivery=written(queue.delivery, usual.delivery))
    if queue.HasField("storage"):
        placement = pb.PLACEMENT_DEDICATED if config.stream else pb.PLACEMENT_SHARED
        document |= optional(storage=_written_storage(queue, usual.storage, placement))
    return document | _written_kafka_configs(queue)


def _usual_queue(kind: str, namespace: str, name: str, config: QueueConfig, sqs: bytes) -> Resource:
    """Returns the queue that a client of its protocol would create."""
    if kind == "sqs":
        spec = _sqs_spec(namespace, name, sqs)
    elif kind == "jms":
        spec = jms_spec(name, RequestContext(), config)
    else:
        spec = spec_of(DeclareQueueRequest(config=config))
    queue = Resource(
        queue=name,
        topic=f"{namespace}/{escape(name)}",
        storage=storage_config(spec.topic_config),
        delivery=spec.subscription_config,
        sqs=sqs,
    )
    if kind == "jms":
        queue.delivery.declared.CopyFrom(config)
    queue.delivery.kind = (
        pb.SUBSCRIPTION_KIND_STREAM if config.stream else pb.SUBSCRIPTION_KIND_QUEUE
    )
    return queue


def _usual_subscription(queue: Resource) -> str:
    if queue.delivery.declared.stream:
        return STREAM_PLACEHOLDER
    return SUBSCRIPTION if queue.topic == rules.key_of(queue) else escape(queue.queue)


def _set_policy(queue: Resource, policy: QueueConfig) -> None:
    queue.delivery.ClearField("policy")
    if policy.ByteSize():
        queue.delivery.policy.CopyFrom(policy)
    if policy.HasField("delivery_limit"):
        queue.delivery.failed_attempts_max = policy.delivery_limit + 1


def _read_config(fields: Fields, kind: str) -> QueueConfig:
    """A setting can be given by its own name, or as the argument that RabbitMQ has for it."""
    arguments = {"x-queue-type": "classic" if kind == "jms" else kind}
    given = fields.table("arguments")
    if given.get("x-queue-type", kind) != kind:
        raise ValueError("give the type of the queue as `type`, not as an argument")
    config = amqp.queue_config(arguments | given, durable=True)
    config.message_groups = kind == "jms"
    from_arguments = _implied_arguments(config)
    fields.fill(config, without=(*_IMPLIED, *_TYPE_DEFAULTS))
    check_config(config)
    # Now that all settings are known, see what an AMQP client would get by declaring them. That
    # decides the stored arguments, and which defaults of the queue type still apply.
    # An argument keeps its spelling, such as `60m` for an hour, unless a setting overrides it.
    implied = _implied_arguments(config)
    spelled = {name: given[name] for name in given if implied.get(name) == from_arguments.get(name)}
    as_declared = amqp.queue_config(given | implied | spelled, durable=True)
    config.arguments_json = as_declared.arguments_json
    for name in _TYPE_DEFAULTS:
        if not as_declared.HasField(name):
            config.ClearField(name)
    fields.fill(config, without=_IMPLIED)
    return config


def _written_config(config: QueueConfig, kind: str, *, with_spellings: bool = False) -> Document:
    """Writes settings under their own names, and as `arguments` only what no setting implies.

    `with_spellings` adds the arguments that were declared in another form than the implied one.
    """
    arguments = amqp.declared_arguments(config)
    implied = _implied_arguments(config)
    declared = amqp.queue_config(arguments, durable=True)
    base = QueueConfig(durable=True, message_groups=kind == "jms")
    for name in filter(declared.HasField, _TYPE_DEFAULTS):
        setattr(base, name, getattr(declared, name))
    other_arguments = {
        name: value
        for name, value in sorted(arguments.items())
        if name not in implied or (with_spellings and value != implied[name])
    }
    return written(config, base, without=_IMPLIED) | optional(arguments=other_arguments)


def _implied_arguments(config: QueueConfig) -> Document:
    """Returns the AMQP arguments that follow from the settings, ignoring the stored arguments."""
    bare = deepcopy(config)
    bare.ClearField("arguments_json")
    return amqp.declared_arguments(bare)


def _read_sqs(fields: Fields, name: str, kind: str) -> bytes:
    """SQS clients can give attributes and tags to a queue of any type."""
    given = {
        key: json.dumps(value.plain()) if value.is_mapping else value.text()
        for key, value in fields.entries("attributes").items()
    }
    labels = {key: value.text() for key, value in fields.entries("tags").items()}
    is_fifo = kind == "sqs" and name.endswith(sqs_queue.FIFO_SUFFIX)
    if is_fifo:
        given.setdefault("FifoQueue", "true")
    if kind != "sqs" and not (given or labels):
        return b""
    with fields.value.blamed(SqsError):
        attributes = queue_attributes.merged(
            {}, queue_attributes.normalized(given, is_fifo=is_fifo)
        )
        queue_attributes.refuse_deny(attributes, stored={})
        return sqs_queue.encoded(attributes, tag_rules.merged({}, labels, name))[
            sqs_queue.STORED_AS
        ]


def _sqs_spec(namespace: str, name: str, stored: bytes) -> QueueSpec:
    attributes, labels = sqs_queue.decoded(stored)
    target = name
    if text := attributes.get("RedrivePolicy"):
        target = queue_attributes.redrive_policy(text).target_arn.rpartition(":")[2]
    dead_letter_topic = "" if target == name else f"{namespace}/{escape(target)}"
    return sqs_queue.spec_of(attributes, labels, dead_letter_topic)


def declared_queue(
    namespace: str, name: str, config: QueueConfig, policy: QueueConfig | None = None
) -> Resource:
    """Returns a queue with only the settings of a declaration. Raises RequestRefused."""
    delivery = pb.SubscriptionConfig(declared=config, policy=policy)
    return Resource(queue=name, topic=f"{namespace}/{escape(name)}", delivery=delivery)


def redeclared(current: Resource, declared: DeclareQueueRequest) -> Resource | None:
    """Returns an AMQP queue with other arguments. It keeps the settings that these do not imply.

    A declaration does not distinguish classic from quorum queues, so these also keep their type.
    """
    kind = rules.type_of(current)
    config = declared.config
    if {kind, amqp.queue_type(config)} == {"classic", "quorum"}:
        arguments = amqp.declared_arguments(config) | {"x-queue-type": kind}
        config = amqp.queue_config(
            arguments, durable=config.durable, auto_delete=config.auto_delete
        )
        config.selector = declared.config.selector
    if kind != amqp.queue_type(config):
        return None
    old = _usual_queue(kind, declared.namespace, declared.name, current.delivery.declared, b"")
    new = _usual_queue(kind, declared.namespace, declared.name, config, b"")
    wanted = deepcopy(current)
    for part in filter(current.HasField, ("storage", "delivery")):
        _apply_difference(getattr(wanted, part), getattr(old, part), getattr(new, part))
    _set_policy(wanted, declared.policy if declared.HasField("policy") else current.delivery.policy)
    return wanted


def _apply_difference(target: Any, old: Any, new: Any) -> None:
    """Sets or clears, in the message `target`, the fields in which `new` differs from `old`."""
    changed = rules.differing(old, new)
    for name in changed:
        target.ClearField(name)
    values = {field.name: value for field, value in new.ListFields() if field.name in changed}
    target.MergeFrom(type(target)(**values))


def with_stored_spelling(current: Resource, wanted: Resource) -> Resource:
    """Returns `wanted` with the parts of `current` that only spell the same thing differently."""
    result = deepcopy(wanted)
    result.ClearField("former_queue")  # It applies only to a creation.
    if current.HasField("former_queue"):
        result.former_queue.CopyFrom(current.former_queue)
    if sqs_queue.decoded(current.sqs) == sqs_queue.decoded(wanted.sqs):
        result.sqs = current.sqs
    old = current.delivery.declared
    new = wanted.delivery.declared
    if current.delivery.HasField("declared") and wanted.delivery.HasField("declared"):
        is_alike = amqp.queue_type(old) == amqp.queue_type(new)
        if is_alike and _written_config(old, "") == _written_config(new, ""):
            result.delivery.declared.CopyFrom(old)
    for name in current.kafka_configs.keys() & NATIVE_SETTINGS.keys():
        result.kafka_configs[name] = current.kafka_configs[name]
    return result
