"""Extends the controller's catalog with the broker's tables and commands, as a pure state machine.

A command may also change the cluster's own rows. For example, one creates a topic and its groups.
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from cluster import features
from cluster.controller.catalog import Catalog, Handlers
from cluster.controller.commands import CatalogCommand, CatalogReply
from node.store.metadata.copies import activate_topic
from node.store.metadata.denied_sources import add_denied_sources, list_inheriting
from node.store.metadata.events.model import RecordEvents
from node.store.metadata.events.tables import EventTables
from node.store.metadata.mirrors import apply as apply_mirrors
from node.store.metadata.mirrors.definitions import defining
from node.store.metadata.mirrors.model import RECOVERY_CHANGES
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.mirrors.topics import unlist_deleted
from node.store.metadata.objects import apply as apply_objects
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import NODE_KIND, REMOTE_STORE_NOTE
from node.store.metadata.renaming import RenameTopic, rename_topic
from node.store.metadata.restore import apply as apply_restore
from node.store.metadata.routing import apply as apply_routing
from node.store.metadata.routing import commands as x
from node.store.metadata.security import apply as apply_security
from node.store.metadata.security import commands as s
from node.store.metadata.shared import apply as apply_shared
from node.store.metadata.shared import commands as shared
from node.store.metadata.shared import moving as apply_moves
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.metadata.sweeps.model import AdvanceSweep, WakeAll
from node.store.metadata.sweeps.tables import advance_sweep, wake_all
from node.store.metadata.topics import apply as apply_topics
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
    """Holds all tables of the broker, and maps each command to the function that applies it."""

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
        t.DeleteTopic: apply_topics.delete_topic,
        RenameTopic: rename_topic,
        RecordEvents: EventTables.record_events,
        WakeAll: wake_all,
        AdvanceSweep: advance_sweep,
        t.CreateSubscription: apply_topics.create_subscription,
        t.AlterSubscription: apply_topics.alter_subscription,
        t.DeleteSubscription: apply_topics.delete_subscription,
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
        changes_before = self.shared.changes
        topics_before = self.shared.counters.topics
        reply = super()._apply(command)
        is_creation = type(command) in _CREATIONS and self.shared.counters.topics > topics_before
        if self.shared.changes != changes_before and not is_creation:
            self._shared_alterations += 1
        return reply

    def put(self, row: object) -> None:
        """Also keeps the list of the topics that inherit deny entries; see denied_sources.py."""
        if isinstance(row, Topic):
            list_inheriting(self, row, is_listed=True)
        super().put(row)

    def drop(self, row: object) -> None:
        if isinstance(row, Topic):
            list_inheriting(self, row, is_listed=False)
            if row.mirror:
                unlist_deleted(self, row)
        super().drop(row)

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
