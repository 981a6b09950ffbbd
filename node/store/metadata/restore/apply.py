"""Applies the catalog commands that restore a backup, deterministically."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

from cluster.controller.commands import CatalogReason, CatalogRefused, CatalogReply, Done
from node.store.metadata.restore import commands as r
from node.store.metadata.security.model import (
    ACLS_MAX,
    QUOTAS_MAX,
    TOKENS_MAX,
    USERS_MAX,
    is_user_principal,
)
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.topics.apply import create_topic, delete_topic
from node.store.metadata.topics.commands import DeleteTopic, TopicCreated, TopicReason
from node.store.metadata.topics.growth import grown
from node.store.metadata.topics.model import (
    NAMED_PRODUCERS_MAX,
    NUMBER_MAX,
    NamedProducer,
    TopicCounters,
)


def create_hidden_topic(tables: SecurityTables, command: r.CreateHiddenTopic) -> CatalogReply:
    name, mark = command.topic.name, r.restore_mark(command.backup_id, command.original_id)
    existing = tables.topic_by_name(name) or tables.hidden_topic(name)
    if existing is not None:
        if existing.restored_by == mark:
            return TopicCreated(topic_id=existing.topic_id, already_existed=True)
        return CatalogRefused(
            reason=CatalogReason.ALREADY_EXISTS, message=f"topic {name} exists already"
        )
    reply = create_topic(tables, command.topic)
    if (topic := tables.topic_by_name(name)) is not None:
        if command.growths:
            topic = replace(topic, partitions=len(command.growths[0].boundary_offsets))
            topic = reduce(grown, command.growths, topic)
        tables.put(
            replace(topic, restored_by=mark, is_hidden=True, created_at_ms=command.created_at_ms)
        )
        # A restored partition that has had a redrive remembers it as operation 1.
        if tables.counters.next_operation == 1:
            tables.take_number("next_operation")
    return reply


def end_hidden_topic(tables: SecurityTables, command: r.EndHiddenTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if command.discards:
        if topic is not None and not topic.is_hidden:
            message = f"topic {topic.name} has been restored completely"
            return CatalogRefused(reason=CatalogReason.ALREADY_EXISTS, message=message)
        return delete_topic(tables, DeleteTopic(topic_id=command.topic_id))
    if topic is None:
        return CatalogRefused(reason=TopicReason.TOPIC_NOT_FOUND, message="the restore was aborted")
    if topic.is_hidden:
        # A subscription that the backup caught before it opened in an added partition opens now.
        number = tables.numbers.next_subscription
        growths = tuple(replace(growth, next_subscription=number) for growth in topic.growths)
        tables.put(replace(topic, is_hidden=False, growths=growths))
    return Done()


def import_rows(tables: SecurityTables, command: r.ImportRows) -> CatalogReply:
    if (refused := _refuse_rows(tables, command)) is not None:
        return refused
    if command.next_producer_id > tables.numbers.next_producer_id:
        tables.put(replace(tables.numbers, next_producer_id=command.next_producer_id))
    for producer in command.producers:
        _import_producer(tables, producer)
    mark = r.restore_mark(command.backup_id)
    for user in command.users:
        if user.name not in tables.users:
            tables.put(replace(user, number=tables.take_row_number(), request_id=mark))

    def is_restored(principal: str) -> bool:
        """Excludes a user that already existed, who may be a different person of the same name."""
        user = tables.users.get(principal)
        return not is_user_principal(principal) or (user is not None and user.request_id == mark)

    for token in command.tokens:
        if is_restored(token.user) and token.token_id not in tables.tokens:
            tables.put(replace(token, number=tables.take_row_number()))
    for acl in command.acls:
        if is_restored(acl.rule.principal) and acl.rule not in tables.acls:
            tables.put(replace(acl, number=tables.take_row_number()))
    for quota in command.quotas:
        if is_restored(quota.principal) and (quota.principal, quota.namespace) not in tables.quotas:
            tables.put(replace(quota, number=tables.take_row_number()))
    return Done()


def _import_producer(tables: SecurityTables, producer: NamedProducer) -> None:
    """Ensures that the name's next epoch is above the one that the restored partitions know."""
    known = tables.producer(producer.name)
    if known is None:
        producer_id = tables.take_number("next_producer_id", of=TopicCounters)
        tables.put(replace(producer, producer_id=producer_id))
    elif known.epoch < producer.epoch:
        tables.put(replace(known, epoch=producer.epoch))


def _refuse_rows(tables: SecurityTables, command: r.ImportRows) -> CatalogRefused | None:
    producers = sum(tables.producer(row.name) is None for row in command.producers)
    users = sum(row.name not in tables.users for row in command.users)
    tokens = sum(row.token_id not in tables.tokens for row in command.tokens)
    acls = sum(row.rule not in tables.acls for row in command.acls)
    quotas = sum((row.principal, row.namespace) not in tables.quotas for row in command.quotas)
    next_producer_id = max(command.next_producer_id, tables.numbers.next_producer_id)
    for what, count, limit in (
        ("producer ids", next_producer_id + producers, NUMBER_MAX),
        ("named producers", tables.producer_count + producers, NAMED_PRODUCERS_MAX),
        ("users", len(tables.users) + users, USERS_MAX),
        ("tokens", len(tables.tokens) + tokens, TOKENS_MAX),
        ("ACL entries", len(tables.acls) + acls, ACLS_MAX),
        ("quotas", len(tables.quotas) + quotas, QUOTAS_MAX),
    ):
        if count > limit:
            message = f"a cluster can have {limit} {what} at most"
            return CatalogRefused(reason=CatalogReason.QUOTA, message=message)
    return None
