"""Applies the CopyRows command, which copies catalog rows from a mirror's source cluster.

It never overwrites a local topic, queue or user. For the other rows without a topic, such as
policies and exchanges, definitions.py decides whether the source's version wins.

A row arrives with the ids of the source. It is stored under local ids, mostly through the command
that a client would use, and a COPIED page maps its key to the copy. A row that cannot be stored
leaves a PROBLEM page, and does not stop the others. *Pages* are the mirror's on-disk records, which
putting None deletes. A key that arrives without a row means that the source has deleted it.

`confines_copies` tests the machine version, so that older commands replay as they first ran.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.commands import CatalogReply, Done
from node.store.metadata import kinds
from node.store.metadata.copies import confines_copies
from node.store.metadata.former_queues import is_remnant
from node.store.metadata.mirrors import definitions, keys
from node.store.metadata.mirrors.commands import CopyRows, MirroredRow
from node.store.metadata.mirrors.model import COPYING_PHASES, DIFFERS, Origin, StoredMirror
from node.store.metadata.mirrors.tables import COPIED, PROBLEM, PRODUCER, MirrorTables, RowProblem
from node.store.metadata.mirrors.topics import NotCopied, TopicCopier, require, set_aside
from node.store.metadata.objects.apply import put_object
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import (
    GROUP_CONFIG_KIND,
    GROUP_KIND,
    QUEUE_KIND,
    StoredObject,
)
from node.store.metadata.refusals import conflict
from node.store.metadata.restore.apply import refuse_rows
from node.store.metadata.routing.apply import import_topology
from node.store.metadata.routing.commands import ImportTopology
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.security.model import (
    StoredAcl,
    StoredQuota,
    StoredToken,
    StoredUser,
    is_user_principal,
)
from node.store.metadata.topics.apply import create_subscription, subscription_limits
from node.store.metadata.topics.commands import CreateSubscription
from node.store.metadata.topics.model import (
    PRODUCER_ID_MARGIN,
    NamedProducer,
    Subscription,
    Topic,
    TopicCounters,
)


class _NoParent(Exception):
    """The row is skipped silently, because the row that it belongs to was not copied."""


def copy_rows(tables: MirrorTables, command: CopyRows) -> CatalogReply:
    mirror = tables.mirrors.get(command.mirror)
    if mirror is None or mirror.phase not in COPYING_PHASES or mirror.step != command.step:
        return conflict("the mirror has changed meanwhile")
    tables.update_mirror(mirror.number, step=mirror.step + 1, position=command.position)
    if command.next_producer_id > mirror.end_producer_id:
        _reserve_producer_ids(tables, mirror, command.next_producer_id)
    copier = _RowCopier(tables, command)
    for incoming in command.rows:
        copier.apply(incoming)
    return Done()


def _reserve_producer_ids(tables: MirrorTables, mirror: StoredMirror, source_next_id: int) -> None:
    """Skips the producer ids that the source may issue, so that they stay valid after a promotion.

    Reserves again only if the source has jumped to the ids that this cluster is issuing. Two
    clusters that mirror each other would otherwise keep overtaking one another.
    """
    first = tables.numbers.next_producer_id
    if not mirror.end_producer_id or abs(source_next_id - first) < PRODUCER_ID_MARGIN // 2:
        end = max(first, source_next_id + PRODUCER_ID_MARGIN)
        tables.put(replace(tables.numbers, next_producer_id=end))
        tables.update_mirror(mirror.number, first_producer_id=first, end_producer_id=end)


class _RowCopier:
    """Applies the rows of one command. A `source` argument is a row as the source has it."""

    def __init__(self, tables: MirrorTables, command: CopyRows) -> None:
        self._tables = tables
        self._mirror = command.mirror
        self._keep_ms = command.keep_deleted_ms
        self._topics = TopicCopier(tables, command)

    def apply(self, incoming: MirroredRow) -> None:
        """Stores or removes the copy of one row, and records or clears its problem."""
        tables = self._tables
        name = incoming.key.encode()
        row = None
        try:
            row = tables.decode_page(incoming.row) if incoming.row else None
            if incoming.refusal:
                raise NotCopied(incoming.refusal)
            if kinds.is_definition(row) and confines_copies(tables):
                self._put_definition(row, incoming)
            elif incoming.row:
                number = self._put(row, incoming)
                tables.put_mirror_page(self._mirror, COPIED, name, number.to_bytes(8))
            elif tables.mirror_page(self._mirror, COPIED, name) is not None:
                self._drop(keys.parts_of(incoming.key))
                tables.put_mirror_page(self._mirror, COPIED, name, None)
        except _NoParent:
            pass
        except NotCopied as error:
            tables.put_problem(self._mirror, incoming.key, _problem(incoming.key, row, error))
            return
        tables.put_mirror_page(self._mirror, PROBLEM, name, None)

    def _put_definition(self, source: object, incoming: MirroredRow) -> None:
        """Copies a row without a topic, unless an equivalent local one can stand in for it."""
        tables = self._tables
        mirror = tables.mirrors[self._mirror]
        local = keys.find(tables, keys.parts_of(incoming.key))
        origin = definitions.origin_of(tables, mirror, local)
        if self._configures_own_group(source):
            raise _NoParent
        if local is None or self._may_overwrite(local, source):
            self._put(source, incoming)
        elif definitions.conflicts(local, source):
            raise NotCopied(DIFFERS)
        elif isinstance(source, NamedProducer):  # The promotion needs its id and its epoch.
            self._put_producer(replace(source, owner=local.owner))
        tables.set_origin(self._mirror, source, origin)

    def _may_overwrite(self, local: object, source: object) -> bool:
        """Returns whether the source's definition may overwrite the local one."""
        mirror = self._tables.mirrors[self._mirror]
        # The drivers of other brokers merge their rows with the local ones themselves.
        if isinstance(local, StoredUser) or not mirror.peer_cluster_id:
            return True
        if isinstance(local, StoredExchange) and not definitions.conflicts(local, source):
            # The exchange is resent with each binding, and `may_change` would visit all of them.
            return definitions.origin_of(self._tables, mirror, local) is not Origin.LOCAL
        return definitions.may_change(self._tables, mirror, local)

    def _configures_own_group(self, source: object) -> bool:
        """Returns whether the row is the config of a consumer group that belongs to this
        cluster."""
        if not isinstance(source, StoredObject) or source.kind != GROUP_CONFIG_KIND:
            return False
        group = self._tables.objects.get((GROUP_KIND, source.name))
        return group is not None and not self._may_overwrite(group, source)

    def _put(self, row: object, incoming: MirroredRow) -> int:
        """Returns the local number by which the row is found later, or 0 if its key suffices."""
        match row:
            case Topic():
                return self._topics.put(row)
            case Subscription():
                return self._put_subscription(row, self._topic(incoming.topic_id))
            case StoredObject():
                self._put_object(row)
            case StoredExchange():
                self._put_exchange(row)
            case StoredBinding():
                self._put_binding(row)
            case NamedProducer():
                self._put_producer(row)
            case StoredUser() | StoredToken() | StoredAcl() | StoredQuota():
                self._put_security(row, keys.find(self._tables, keys.parts_of(incoming.key)))
            case _:
                raise NotCopied("this release does not know that kind of row")
        return 0

    def _topic(self, source_id: str) -> Topic:
        if (topic := self._tables.copied_topic(self._mirror, source_id)) is None:
            raise _NoParent
        return topic

    def _subscription_id(self, source_id: str) -> str:
        if not source_id:
            return ""
        if (row := self._tables.copied_subscription(self._mirror, source_id)) is None:
            raise _NoParent
        return row.subscription_id

    def _put_subscription(self, source: Subscription, topic: Topic) -> int:
        tables = self._tables
        row = tables.subscription_by_name(topic.number, source.name)
        if row is not None and row.source_id != source.subscription_id:
            kinds.SUBSCRIPTION.remove(tables, row)  # The source has reused the name.
            row = None
        if row is None and is_remnant(source):  # It has got another name.
            row = tables.copied_subscription(self._mirror, source.subscription_id)
        if row is None:
            if not topic.is_shared:
                self._topics.make_room(lambda: _lacks_subscriptions(tables, topic, source))
            creation = CreateSubscription(
                topic_id=topic.topic_id,
                name=source.name,
                kind=source.kind,
                settings=source.settings,
                start=source.start,
            )
            require(create_subscription(tables, creation))
            row = tables.subscription_by_name(topic.number, source.name)
            assert row is not None, f"{source.name} was not created"
        copy = replace(
            row,
            name=source.name,
            settings=source.settings,
            settings_version=row.settings_version + (0 if row.settings == source.settings else 1),
            created_at_ms=source.created_at_ms,
            source_id=source.subscription_id,
        )
        if copy != row:
            tables.put(copy)
        return row.number

    def _put_object(self, source: StoredObject) -> None:
        tables = self._tables
        topic_id = self._topic(source.topic_id).topic_id if source.topic_id else ""
        subscription_id = self._subscription_id(source.subscription_id)
        if (old := tables.objects.get((source.kind, source.name))) is not None:
            if self._is_foreign(old):
                raise NotCopied(f"this cluster has another {old.kind} of that name", old.topic_id)
            if (old.topic_id, old.subscription_id) != (topic_id, subscription_id):
                tables.drop(old)
                old = None
            elif old.value == source.value:
                return
        request_id = old.request_id + 1 if old else 1  # An equal id would count as a repeat.
        put = PutObject.over(old, source.kind, source.name, source.value, request_id)
        require(
            put_object(tables, replace(put, topic_id=topic_id, subscription_id=subscription_id))
        )

    def _is_foreign(self, row: StoredObject) -> bool:
        """Returns whether the object belongs to a topic or a queue that is no copy of this
        mirror."""
        if (topic := self._tables.topic_by_id(row.topic_id)) is None:
            return row.kind == QUEUE_KIND
        return topic.mirror != self._mirror

    def _put_exchange(self, source: StoredExchange) -> None:
        if (old := self._tables.exchange(source.namespace, source.name)) is None:
            require(import_topology(self._tables, ImportTopology(exchanges=(source,), bindings=())))
        elif old.difference(source):
            if not self._is_copied(old):
                raise NotCopied(f"this cluster has one with another {old.difference(source)}")
            self._tables.drop(old)  # The source has replaced it, and its bindings follow.
            self._put_exchange(source)
        else:
            new = replace(old, default_alternate=source.default_alternate)
            if self._is_copied(old):
                new = replace(new, arguments_json=source.arguments_json)
            if new != old:
                self._tables.put(new)

    def _put_binding(self, source: StoredBinding) -> None:
        tables = self._tables
        row = replace(source, subscription_id=self._subscription_id(source.subscription_id))
        old = tables.binding_by_identity.get(row.identity)
        if old is not None and old.subscription_id != row.subscription_id:
            topic = tables.topic_of_subscription(old.subscription_id)
            if topic is not None and topic.mirror == self._mirror:
                tables.drop(old)  # The source has replaced the queue.
        elif old is not None and old.sns_attributes != row.sns_attributes:
            tables.drop(old)
        require(import_topology(tables, ImportTopology(exchanges=(), bindings=(row,))))

    def _put_producer(self, source: NamedProducer) -> None:
        """Copies a named producer, with the same id if that is free here. A page maps the source's
        id to the local one, for the promotion."""
        tables = self._tables
        mirror = self._tables.mirrors[self._mirror]
        if (row := tables.producer(source.name)) is None:
            require(refuse_rows(tables, [source]))
            producer_id = source.producer_id
            is_free = mirror.first_producer_id <= producer_id < mirror.end_producer_id
            if not is_free or tables.producer_by_id(producer_id):
                producer_id = tables.take_number("next_producer_id", of=TopicCounters)
            row = replace(source, producer_id=producer_id)
        tables.put(replace(row, epoch=max(row.epoch, source.epoch), owner=source.owner))
        name = source.producer_id.to_bytes(8)
        tables.put_mirror_page(self._mirror, PRODUCER, name, row.producer_id.to_bytes(8))

    def _put_security(self, source: kinds.SecurityRow, old: kinds.SecurityRow | None) -> None:
        tables = self._tables
        if isinstance(source, StoredUser):
            is_same = isinstance(old, StoredUser) and old.created_at_ms == source.created_at_ms
            if old is not None and not is_same and not self._is_copied(old):
                raise NotCopied("this cluster has another user of that name, which is kept")
        elif not self._has_principal(source):
            raise _NoParent
        require(refuse_rows(tables, [source]))
        copy = replace(source, number=old.number if old else tables.take_row_number())
        if copy != old:
            tables.put(copy)

    def _has_principal(self, source: StoredToken | StoredAcl | StoredQuota) -> bool:
        """Returns whether the row's principal is a copied user, or no user at all.

        A local user gains the copied rights of `*`, so it gets the deny entries of its name.
        """
        name = kinds.principal_of(source)
        if (user := self._tables.users.get(name)) is None:
            return not is_user_principal(name)
        return self._is_copied(user) or (isinstance(source, StoredAcl) and source.rule.is_deny)

    def _is_copied(self, row: object) -> bool:
        return self._tables.is_copied(self._mirror, row)

    def _drop(self, parts: list[str]) -> None:
        """Removes the copy of a row that the source has deleted. A topic is only set aside."""
        tables = self._tables
        mirror = self._mirror
        tag, source_id = parts[:2]
        if tag == keys.TOPIC:
            set_aside(tables, self._topic(source_id), self._keep_ms)
        elif tag == keys.SUBSCRIPTION:
            if (subscription := tables.copied_subscription(mirror, source_id)) is not None:
                kinds.SUBSCRIPTION.remove(tables, subscription)
        elif (row := keys.find(tables, parts)) is not None and self._is_copy_of(row, parts):
            is_checked = kinds.is_definition(row) and confines_copies(tables)
            if is_checked and not definitions.may_change(tables, tables.mirrors[mirror], row):
                tables.set_origin(mirror, row, None)
            else:
                kinds.kind_of(row).remove(tables, row)

    def _is_copy_of(self, row: object, parts: list[str]) -> bool:
        """Returns whether a local row is still the copy of the deleted one."""
        if isinstance(row, StoredBinding) and row.subscription_id:
            bound = self._tables.subscription_by_id(row.subscription_id)
            return bound is not None and bound.source_id == keys.bound_subscription(parts)
        return not isinstance(row, StoredObject) or not self._is_foreign(row)


def _problem(key: str, row: object, error: NotCopied) -> RowProblem:
    """Describes for the mirror's status which row was not copied, and why."""
    tag, *_ = keys.parts_of(key)
    subject = f"{tag} {getattr(row, 'name', '')}".strip()
    if str(error) == DIFFERS and not isinstance(row, StoredExchange):
        subject = " ".join(keys.label_of(key, row))
    return RowProblem(subject, str(error), error.topic_id)


def _lacks_subscriptions(tables: MirrorTables, topic: Topic, source: Subscription) -> bool:
    """Returns whether the cluster-wide limit leaves no room for this subscription."""
    _per_topic, per_cluster = subscription_limits(tables, topic.number, source.kind)
    _name, limit, count = per_cluster
    return count >= limit
