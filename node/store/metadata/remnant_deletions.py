"""Applies the deletions of topics and subscriptions, which may leave remnants (remnants.py)."""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from node.store.metadata.copies import names_after_renaming
from node.store.metadata.former_queues import (
    REMNANT_PREFIX,
    is_remnant,
    remember_queue,
)
from node.store.metadata.holding_queues import holding_topic
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.refusals import stale
from node.store.metadata.topics import apply
from node.store.metadata.topics.closing import refuse_reopened, reopen
from node.store.metadata.topics.commands import AlterSubscription, DeleteSubscription, DeleteTopic
from node.store.metadata.topics.model import ClosedTopic, Subscription, Topic

_KEPT_CHARACTERS = 160  # of a name, within that of its remnant


def delete_topic(tables: MirrorTables, command: DeleteTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is None or not command.remnants:
        return apply.delete_topic(tables, command)
    if (reply := _early_reply(tables, command.remnants, command.closed)) is not None:
        return reply
    reopen(tables, command.closed)
    if (holding := holding_topic(tables, topic.name)) is not None:
        apply.delete_topic(tables, DeleteTopic(topic_id=holding.topic_id))
    for stored in tables.objects_of_topic(topic.topic_id):
        tables.drop(stored)
    remnants = {one.subscription_id: one for one in command.remnants}
    for row in tables.subscriptions_of(topic.number):
        if row.subscription_id in remnants:
            _put_remnant(tables, row, remnants[row.subscription_id], row.name)
        else:
            deletion = DeleteSubscription(subscription_id=row.subscription_id)
            apply.delete_subscription(tables, deletion)
    _rename(tables, topic)
    return Done()


def delete_subscription(tables: MirrorTables, command: DeleteSubscription) -> CatalogReply:
    row = tables.subscription_by_id(command.subscription_id)
    if row is None or not command.remnants:
        return apply.delete_subscription(tables, command)
    if (reply := _early_reply(tables, command.remnants, command.closed)) is not None:
        return reply
    reopen(tables, command.closed)
    topic = tables.topic(row.topic)
    assert topic is not None, f"{row.subscription_id} has no topic"
    for stored in tables.objects_of_topic(topic.topic_id):
        if stored.subscription_id == row.subscription_id:
            remember_queue(tables, topic, row, stored)
            tables.drop(stored)
    name = _remnant_name(row.name, row.number)
    while tables.subscription_by_name(row.topic, name):
        name = _remnant_name(row.name, tables.take_row_number())
    _put_remnant(tables, row, command.remnants[0], name)
    return Done()


def _early_reply(
    tables: MirrorTables, remnants: tuple[AlterSubscription, ...], closed: tuple[ClosedTopic, ...]
) -> CatalogRefused | Done | None:
    """Returns the reply to a repeated or refused command, or None if it can be applied."""
    rows = [tables.subscription_by_id(one.subscription_id) for one in remnants]
    if all(row is not None and is_remnant(row) for row in rows):
        return Done()
    for row, remnant in zip(rows, remnants, strict=True):
        if row is None or row.settings_version != remnant.settings_version:
            return stale("a subscription has changed")
    return refuse_reopened(tables, closed)


def _put_remnant(
    tables: MirrorTables, row: Subscription, remnant: AlterSubscription, name: str
) -> None:
    for _, binding in sorted(tables.bindings_to(row).items()):
        tables.drop(binding)
    version = row.settings_version + 1
    tables.put(replace(row, name=name, settings=remnant.settings, settings_version=version))


def _rename(tables: MirrorTables, topic: Topic) -> None:
    namespace, _, short_name = topic.name.partition("/")
    name = f"{namespace}/{_remnant_name(short_name, topic.number)}"
    while tables.topic_by_name(name) or tables.hidden_topic(name):
        name = f"{namespace}/{_remnant_name(short_name, tables.take_row_number())}"
    former_names = names_after_renaming(topic.name, topic.former_names)
    tables.put(replace(topic, name=name, former_names=former_names))
    tables.access_changes += 1  # Other ACL entries apply to the new name.
    tables.edits += 1  # Caches must notice that the old name is gone, even for a shared topic.


def _remnant_name(name: str, number: int) -> str:
    return f"{REMNANT_PREFIX}{name[:_KEPT_CHARACTERS]}.{number}"
