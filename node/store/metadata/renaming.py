"""Renames a topic, deterministically. Its number, id and partitions stay the same."""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.commands import CatalogCommand, CatalogRefused, CatalogReply, Done
from node.store.metadata.holding_queues import holding_topic
from node.store.metadata.refusals import bad_name, conflict, stale
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.topics.apply import LONG_SETTINGS, delete_topic
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.model import SETTINGS_BYTES_MAX, Topic, is_topic_name, namespace_of


class RenameTopic(CatalogCommand):
    """Gives a topic another name in its namespace, and deletes the topic that has this name.

    It is refused as stale unless `settings_version` is current and `replaced_id` is that other
    topic, or empty if there is none. The new `settings` are unique to a request, which is how a
    retry is recognized.
    """

    topic_id: str
    settings_version: int
    name: str
    settings: bytes
    replaced_id: str


def rename_topic(tables: RoutingTables, command: RenameTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    replaced = tables.topic_by_name(command.name)
    if topic is not None and (topic.name, topic.settings) == (command.name, command.settings):
        return Done()
    if topic is None or topic.settings_version != command.settings_version:
        return stale("the topic has changed")
    if command.replaced_id != (replaced.topic_id if replaced else ""):
        return stale(f"{command.name} has changed")
    if refused := _refuse(tables, topic, command):
        return refused
    if replaced is not None:
        delete_topic(tables, DeleteTopic(topic_id=replaced.topic_id))
    version = topic.settings_version + 1
    tables.put(
        replace(topic, name=command.name, settings=command.settings, settings_version=version)
    )
    tables.access_changes += 1  # Other ACL entries may apply to the new name.
    tables.edits += 1  # Caches must notice that the old name is gone, even for a shared topic.
    return Done()


def _refuse(tables: RoutingTables, topic: Topic, command: RenameTopic) -> CatalogRefused | None:
    name = command.name
    is_neighbour = name != topic.name and namespace_of(name) == namespace_of(topic.name)
    if not (is_topic_name(name) and is_neighbour):
        return bad_name(f"{topic.name} cannot become {name[:401]!r}")
    if len(command.settings) > SETTINGS_BYTES_MAX:
        return LONG_SETTINGS
    if topic.is_hidden or tables.hidden_topic(name) is not None:
        message = f"{topic.name if topic.is_hidden else name} is being restored from a backup"
    elif _is_named_elsewhere(tables, topic):
        message = f"{topic.name} has queues, bindings or schedules of another protocol"
    else:
        return None
    return conflict(message)


def _is_named_elsewhere(tables: RoutingTables, topic: Topic) -> bool:
    """Returns whether other rows contain the topic's name. Only their protocols could rewrite
    them."""
    if tables.objects_of_topic(topic.topic_id) or holding_topic(tables, topic.name):
        return True
    return any(tables.bindings_to(row) for row in tables.queues_of(topic.number))
