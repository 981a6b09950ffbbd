"""Extends the controller's catalog with the broker's tables and commands, as a pure state machine.

A command may also change the cluster's own rows. For example, one creates a topic and its groups.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import ClassVar

from cluster import features
from cluster.controller.catalog import Catalog, Handlers
from cluster.controller.commands import CatalogCommand, CatalogReply
from node.store.metadata import remnant_deletions
from node.store.metadata.copies import activate_topic
from node.store.metadata.denied_sources import add_denied_sources, list_inheriting
from node.store.metadata.events.model import RecordEvents
from node.store.metadata.mirrors import apply as apply_mirrors
from node.store.metadata.mirrors.definitions import defining
from node.store.metadata.mirrors.model import RECOVERY_CHANGES, StoredMirror
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.mirrors.topics import unlist_deleted
from node.store.metadata.objects import apply as apply_objects
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import NODE_KIND, QUEUE_KIND, REMOTE_STORE_NOTE, StoredObject
from node.store.metadata.protection import refuse_protected
from node.store.metadata.renaming import RenameTopic, rename_topic
from node.store.metadata.restore import apply as apply_restore
from node.store.metadata.routing import apply as apply_routing
from node.store.metadata.routing import commands as x
from node.store.metadata.routing.model import StoredBinding
from node.store.metadata.security import apply as apply_security
from node.store.metadata.security import commands as s
from node.store.metadata.shared import apply as apply_shared
from node.store.metadata.shared import commands as shared
from node.store.metadata.shared import moving as apply_moves
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.metadata.sweeps.apply import advance_sweep, wake_all
from node.store.metadata.sweeps.model import AdvanceSweep, WakeAll
from node.store.metadata.topics import apply as apply_topics
from node.store.metadata.topics import closing as apply_closing
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import growth as apply_growth
from node.store.metadata.topics.model import (
    INTERNAL_TOPICS,
    PRODUCER_ID_MARGIN,
    Topic,
    TopicCounters,
)

_FORGOTTEN_SUBSCRIPTIONS_MAX = 1 << 20  # A forced recovery skips this many, and as many topics.
_CREATIONS = t.CreateTopic, o.DeclareQueue


class TopicCatalog(MirrorTables, Catalog):
    """Holds all tables of the broker, and maps each command to the function that applies it.

    Commands change rows through `put` and `drop`, which list everything that a change entails. No
    command can therefore delete a queue and leave its bindings, or change a policy without a sweep.
    The base classes add tables and lookups, and do not extend these two methods.

    Most steps write replicated state. Adding, removing or reordering one changes the meaning of
    logged commands, and needs a new machine version.
    """

    # `defining` wraps the commands by which a client makes a mirrored row this cluster's own.
    handlers: ClassVar[Handlers] = {
        **Catalog.handlers,
        t.CreateTopic: apply_topics.create_topic,
        t.AlterTopic: apply_topics.alter_topic,
        t.ActivateTopic: activate_topic,
        t.AddDeniedSources: add_denied_sources,
        t.RaiseReplication: apply_topics.raise_replication,
        t.BeginGrowth: apply_growth.begin_growth,
        t.FinishGrowth: apply_growth.finish_growth,
        t.CloseTopics: apply_closing.close_topics,
        t.ReopenTopics: apply_closing.reopen_topics,
        t.DeleteTopic: remnant_deletions.delete_topic,
        RenameTopic: rename_topic,
        RecordEvents: lambda tables, command: tables.event_log.record_events(command),
        WakeAll: wake_all,
        AdvanceSweep: advance_sweep,
        t.CreateSubscription: apply_topics.create_subscription,
        t.AlterSubscription: apply_topics.alter_subscription,
        t.DeleteSubscription: remnant_deletions.delete_subscription,
        t.SetIdleMarks: apply_topics.set_idle_marks,
        t.AllocateProducerIds: apply_topics.allocate_producer_ids,
        t.AdvanceVersion: apply_topics.advance_version,
        t.OpenNamedProducer: apply_topics.open_named_producer,
        s.AddUser: apply_security.add_user,
        s.ChangeUser: apply_security.change_user,
        s.SetVerifiers: apply_security.set_verifiers,
        s.RemoveUser: apply_security.remove_user,
        s.AddToken: apply_security.add_token,
        s.RemoveToken: apply_security.remove_token,
        s.AddAcls: defining(apply_security.add_acls),
        s.RemoveAcls: apply_security.remove_acls,
        s.ChangeQuota: defining(apply_security.change_quota),
        **apply_restore.HANDLERS,
        **apply_mirrors.HANDLERS,
        o.PutObject: defining(apply_objects.put_object),
        o.DeleteObject: apply_objects.delete_object,
        o.DeclareQueue: apply_objects.declare_queue,
        o.ChangeQueue: apply_objects.change_queue,
        o.ImportObjects: apply_objects.import_objects,
        x.PutExchange: apply_routing.put_exchange,
        x.SetExchangeArguments: apply_routing.set_exchange_arguments,
        x.DropExchange: apply_routing.drop_exchange,
        x.AddBindings: defining(apply_routing.add_bindings),
        x.DropBindings: apply_routing.drop_bindings,
        x.ImportTopology: apply_routing.import_topology,
        shared.ForgetNotices: apply_shared.forget_notices,
        shared.ReplaceSharedGroup: apply_shared.replace_shared_group,
        shared.BeginMove: apply_moves.begin_move,
        shared.FinishMove: apply_moves.finish_move,
    }

    _shared_alterations = 0

    @property
    def alterations(self) -> int:
        """A counter for invalidating caches. It rises with every change of a row in memory
        (`edits`), and with every change of a shared topic other than its creation."""
        return self.edits + self._shared_alterations

    def _apply(self, command: CatalogCommand) -> CatalogReply:
        if self.mirrors and (refused := apply_mirrors.refuse_read_only(self, command)):
            return replace(refused, version=self.version)
        if refused := refuse_protected(self, command):
            return replace(refused, version=self.version)
        changes_before = self.shared.changes
        topics_before = self.shared.counters.topics
        reply = super()._apply(command)
        is_creation = type(command) in _CREATIONS and self.shared.counters.topics > topics_before
        if self.shared.changes != changes_before and not is_creation:
            self._shared_alterations += 1
        return reply

    def put(self, row: object) -> None:
        """Stores a row, replacing any with the same number."""
        # These steps can still look up the row that is replaced.
        self.sweep_queue.note_change(row)
        self.note_new_route(row)
        self._announce(row)

        match row:
            case Topic():
                list_inheriting(self, row, is_listed=True)
                self._store(row)
            case StoredObject() if row.kind == QUEUE_KIND:
                self._store_queue(row)
            case StoredMirror():
                self._store(row)
                self._forget_policies()  # Its phase decides what its policies apply to.
            case _:
                self._store(row)

    def drop(self, row: object) -> None:
        """Drops a row, with the bindings and auto-delete exchanges that depend on it."""
        if isinstance(row, Topic):
            list_inheriting(self, row, is_listed=False)
            if row.mirror:
                unlist_deleted(self, row)
        self.sweep_queue.note_change(row)
        self._remove_with_dependents(row)
        self.forget_origins(row)

    def _announce(self, row: object) -> None:
        """Tells the index of routes and the standbys that a row is about to change."""
        if self.route_index is not None:
            self.route_index.note(row)
        self.note_change(row)

    def _store(self, row: object) -> None:
        """Writes a row to the pages of its shared topic if it has one, and otherwise to memory."""
        if not self._shared_writer.put_if_shared(row):
            super().put(row)

    def _store_queue(self, row: StoredObject) -> None:
        old = self.objects.get((row.kind, row.name))
        if old is not None and not self._shared_writer.are_stored_together(old, row):
            # The queue only moves to other storage. `drop` would also delete its bindings.
            self.note_change(old)
            self._remove(old)
        self._store(row)
        self.update_filters(old, row)

    def _remove(self, row: object) -> None:
        """Deletes a single row from the pages of its shared topic, or from memory."""
        if self._shared_writer.drop_if_shared(row):
            return
        super().drop(row)
        if isinstance(row, Topic) and row.founders:  # It was moving, so its instance still exists.
            self.shared.add_notice(row)

    def _remove_with_dependents(self, first: object) -> None:
        pending = [first]  # A chain of auto-delete exchanges can be too long for recursion.
        while pending:
            row = pending.pop()
            if isinstance(row, StoredBinding) and row.number not in self.bindings:
                continue  # Both of its ends were dropped.
            self._announce(row)
            self._remove(row)
            if isinstance(row, StoredObject) and row.kind == QUEUE_KIND:
                self.update_filters(row, None)
            pending += self._dependents(row)

    def _dependents(self, row: object) -> Iterable[object]:
        """Returns the rows to drop with `row`. It spares an auto-delete exchange that a mirror
        copies, because only the source knows when that has lost its last binding."""
        dependents = self.dependents_of(row)
        if isinstance(row, StoredBinding):
            return [exchange for exchange in dependents if not self.is_followed(exchange)]
        return dependents

    @property
    def is_unused(self) -> bool:
        rows = self.users, self.acls, self.quotas, self.exchanges, self.bindings, self.mirrors
        return super().is_unused and not any(rows)

    def heavy_groups(self) -> list[tuple[int, ...]]:
        """Returns the groups of each internal topic, whose leaders are balanced separately.

        Moving the leader of a shared group or a coordinator disturbs many clients, so the balancer
        must not do that merely because an ordinary partition was created or deleted.
        """
        topics = map(self.internal_topic, INTERNAL_TOPICS)
        return [topic.group_ids for topic in topics if topic is not None]

    def latest_time_ms(self) -> int:
        """The clocks may have been set back since the remote store was first used."""
        note = self.object_by_name(NODE_KIND, REMOTE_STORE_NOTE)
        return max(super().latest_time_ms(), note.created_at_ms if note else 0)

    def skip_forgotten_ids(self) -> None:
        """Skips the ids that may have been issued by commands which a forced recovery has lost.

        A new producer or subscription would otherwise inherit the state of a forgotten one.
        """
        self.take_number("next_producer_id", PRODUCER_ID_MARGIN, of=TopicCounters)
        self.take_number("next_subscription", _FORGOTTEN_SUBSCRIPTIONS_MAX, of=TopicCounters)
        if self.counters.machine_version >= features.MIRRORS:
            self.forget_changes(RECOVERY_CHANGES)
        # A shared group stores partitions by topic number, so those must not be reused either.
        if pool := self.shared_groups():
            first = self.take_number("next_topic", _FORGOTTEN_SUBSCRIPTIONS_MAX, of=TopicCounters)
            for slot in range(pool.partitions):
                self.shared.add_forgotten(slot, range(first, self.numbers.next_topic))

    def place_of(self, group_id: int) -> tuple[str, int] | None:
        """Returns a group's topic name and partition; None for the controller or a deleted one."""
        if group_id >= FIRST_INSTANCE_ID:  # It names a shared topic's partition, not a Raft group.
            topic = self.topic(topic_of_instance(group_id))
        else:
            group = self.group(group_id)
            topic = self.topic(group.owner) if group else None
        return (topic.name, topic.group_ids.index(group_id)) if topic is not None else None
