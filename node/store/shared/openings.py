"""Logs the first commands of new instances, without loading them.

A new instance stays *parked*, which means only on disk, until a client uses it or its due time
arrives.

The *opening* of an instance raises it to SERVED_VERSION_MIN, applies its topic's settings, and
starts the queue for which the topic was created. It follows from the catalog, and precedes every
other command of the instance. An instance that an older release or a restore has left below that
version gets an opening too, which only raises it.

A topic with a queue is opened as soon as it is created. Any other is opened by its first use, so
that the opening can share a log entry with the first append.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from cluster import features
from node.partition.commands import Command, Configure, MarkIdle, OpenQueue, SetMachineVersion
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.instances import Instances
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.topics.model import SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.store.replica.instance_group import propose_commands, propose_parked
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_store import SharedStore

_PARKED_EXPIRY_MS_MIN = 60_000  # A queue that expires sooner is loaded at once.
# The idle time begins at the opening, but the client counts it from the end of its declaration.
DECLARATION_MS_MAX = 1_000


def expires_while_parked(settings: QueueSettings) -> bool:
    """Returns whether the opening of a queue starts its idle time."""
    rules = settings.rules
    return rules is not None and (rules.idle_expiry_ms or 0) >= _PARKED_EXPIRY_MS_MIN


class InstanceOpener:
    """Proposes openings in the shared groups that this node leads."""

    def __init__(self, catalog: TopicCatalog, instances: Instances) -> None:
        self._catalog = catalog
        self._instances = instances

    def open(self, host: LocalReplica, topics: Iterable[Topic]) -> None:
        """Proposes, as one entry of the group `host`, the openings that `topics` still lack.

        No topic may occur twice. Raises RaftRefused, CorruptRow and UnknownFormat.
        """
        shared = host.store
        assert isinstance(shared, SharedStore)
        commands: list[InstanceCommand] = []
        for topic in topics:
            if not topic.is_shared or topic.is_hidden or topic.mirror:
                continue
            is_new = shared.leadership.is_new(topic.number)
            if is_new and not self._catalog.is_passive(topic.number):
                commands += self._commands(shared, topic)
            elif shared.leadership.needs_upgrade(topic.number):
                commands.append(_upgrade(shared, topic.number))
        if not commands:
            return
        if len(commands) == 1:  # It can share an entry with the commands that follow.
            proposal = propose_parked(host.raft, shared, commands[0])
        else:
            proposal = propose_commands(host.raft, shared, commands)
        openings = dict.fromkeys((command.number for command in commands), proposal)
        shared.leadership.openings.update(openings)
        proposal.add_done_callback(partial(_forget, shared.leadership.openings, openings))

    def _commands(self, shared: SharedStore, topic: Topic) -> list[InstanceCommand]:
        """Returns a topic's opening, with the time at which to check its queue for idle expiry."""
        store = shared.cache.load(topic.number)
        stamp = store.parked_stamp()
        assert stamp is not None, "an empty instance has no time to correct"
        commands: list[Command] = []
        due_at_ms = 0
        version = features.SERVED_VERSION_MIN
        subscription = owning_queue(self._catalog, topic)
        if subscription is not None and subscription.kind is SubscriptionKind.QUEUE:
            commands.append(
                OpenQueue(stamp, subscription.subscription_id, 0, machine_version=version)
            )
            settings = settings_with_policies(self._catalog, subscription)
            expiry_ms = settings.rules.idle_expiry_ms if settings.rules else None
            if expiry_ms and expires_while_parked(settings) and not settings.idle_expiry_ms:
                # A queue's number is the index of the command that has opened it.
                commands.append(MarkIdle(stamp, queue=1, is_idle=True, idle_ms=0))
                due_at_ms = self._instances.due_at_ms(expiry_ms + DECLARATION_MS_MAX) or 0
            elif expiry_ms or settings.idle_expiry_ms:
                due_at_ms = stamp.wall_time_ms  # Load it at once.
        else:
            commands.append(SetMachineVersion(stamp, version))
        machine_settings = settings_of(topic).machine
        if store.lacks_settings(machine_settings):
            commands.append(Configure(stamp, machine_settings))
        return [
            InstanceCommand(
                topic.number, command, codec.encode(command), stays_parked=True, due_at_ms=due_at_ms
            )
            for command in commands
        ]


def _upgrade(shared: SharedStore, number: int) -> InstanceCommand:
    data = shared.cache.load(number).due_upgrade()
    assert data is not None, f"instance {number} needs no upgrade"
    return InstanceCommand(number, codec.decode(data), data, stays_parked=True)


def _forget(
    openings: dict[int, asyncio.Future[object]],
    numbers: Iterable[int],
    proposal: asyncio.Future[object],
) -> None:
    """Removes the openings of a finished proposal from those in flight."""
    if not proposal.cancelled():
        proposal.exception()  # A failure is ignored: the next leader finds the instance empty.
    for number in numbers:
        openings.pop(number, None)
