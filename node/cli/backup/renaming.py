"""Turns a topic that is restored under another name into an inert copy.

Such a copy must not act in the original's place: it sends no dead letters until it is activated,
and has no schedules or subscribing sessions.
"""

from __future__ import annotations

from node.store.metadata.copies import former_names, names_after_renaming
from node.store.metadata.objects.model import (
    MQTT_INBOUND_KIND,
    MQTT_OUTBOUND_KIND,
    QUEUE_KIND,
    SCHEDULE_KIND,
)
from node.v1.catalog_pb2 import Topic
from node.v1.objects_pb2 import QueueDefinition, StoredObject

# Attributes whose names begin like this make a queue an MQTT session or share, or a JMS subscriber.
_SUBSCRIBING_ATTRIBUTES = "mqtt", "activemq"


def rename_topic(row: Topic, name: str) -> None:
    """A copy that gets the original's name back takes its place, and so is not inert."""
    if name == row.name:
        return
    row.is_inert = name not in former_names(row.name, row.former_names[:1])
    row.former_names[:] = names_after_renaming(row.name, row.former_names)
    row.name = name


def stays_with_original(row: StoredObject, topic_name: str) -> bool:
    """Returns whether the object would connect a copy to the clients of the original."""
    if row.kind == QUEUE_KIND:
        return row.name != topic_name
    return row.kind in (SCHEDULE_KIND, MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND)


def unsubscribe(row: StoredObject) -> None:
    """Makes the queue of a session or a subscriber an ordinary queue."""
    if row.kind != QUEUE_KIND:
        return
    definition = QueueDefinition.FromString(row.value)
    for attribute in list(definition.attributes):
        if attribute.startswith(_SUBSCRIBING_ATTRIBUTES):
            del definition.attributes[attribute]
    row.value = definition.SerializeToString(deterministic=True)
