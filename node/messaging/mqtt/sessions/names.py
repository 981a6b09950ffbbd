"""Derives the name and the settings of a persistent MQTT session's queue from its client id."""

from __future__ import annotations

import hashlib

from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.spec import QueueSpec, spec_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_live
from node.store.metadata.routing.filter_index import OWNER_ATTRIBUTE, SESSION_ATTRIBUTE
from node.store.metadata.topics.model import SESSION_QUEUE_PREFIX, SHARE_QUEUE_PREFIX
from node.store.metadata.topics.names import NAME_BYTES_MAX, escape
from node.store.metadata.topics.topic_settings import MQTT_DEDUP_IDS_MAX
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig

SESSION_PREFIX = SESSION_QUEUE_PREFIX

_SHOWN_ID_BYTES_MAX = 2_048
_HASHED_ID_CHARACTERS = 64


def queue_name(client_id: str) -> str:
    """Returns the name of a session's queue. A long client id is shortened and hashed."""
    name = SESSION_PREFIX + client_id
    data = name.encode()
    if len(data) <= NAME_BYTES_MAX - 100:
        return name
    start = client_id[:_HASHED_ID_CHARACTERS]
    return f"{SESSION_PREFIX}{start}\0{hashlib.sha256(data).hexdigest()}"  # No id contains U+0000.


def session_key(namespace: str, client_id: str) -> str:
    return f"{namespace}/{escape(queue_name(client_id))}"


def serves_mqtt(catalog: TopicCatalog, number: int) -> bool:
    """Returns whether a topic belongs to a session or a shared subscription, and is no mere copy.

    A copy that an earlier release restored still has its filters, and differs only in its name.
    """
    topic = catalog.topic(number)
    if topic is None or not is_live(catalog, topic) or topic.former_names:
        return False
    return topic.name.partition("/")[2].startswith((SESSION_PREFIX, SHARE_QUEUE_PREFIX))


def client_id_of(queue: NamedQueue) -> str | None:
    """Returns None unless the queue is a session. A very long id is cut short."""
    data = queue.attributes.get(SESSION_ATTRIBUTE)
    return None if data is None else data.decode(errors="ignore")


def owner_attribute(owner: str) -> bytes:
    """Encodes a session's user. It is never empty, which would mean that none is recorded."""
    return owner.encode() or b"$anonymous"


def session_spec(client_id: str, owner: str | None = None) -> QueueSpec:
    """Returns the declaration of a session's queue, which only a policy limits."""
    request = DeclareQueueRequest(config=QueueConfig(durable=True), partitions=1, shared=True)
    spec = spec_of(request)
    spec.topic_config.dedup_window_count = MQTT_DEDUP_IDS_MAX  # They are read at every load.
    spec.topic_config.dedup_window_ms = 0
    attributes = {SESSION_ATTRIBUTE: client_id.encode()[:_SHOWN_ID_BYTES_MAX]}
    if owner is not None:
        attributes[OWNER_ATTRIBUTE] = owner_attribute(owner)
    return QueueSpec(
        subscription_config=spec.subscription_config,
        topic_config=spec.topic_config,
        attributes=attributes,
    )
