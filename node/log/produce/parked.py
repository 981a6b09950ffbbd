"""Appends to an idle shared topic without loading it, on the leader of its shared group (`host`).

The topic's instance can stay parked if the new records need no work, such as expiry, for a while:
its *rest*. It is woken after that.

The decision uses the catalog and upper bounds of the backlog. Whenever a limit might be reached,
the instance is loaded, so only the queue's own leader ever refuses or removes a record.
"""

from __future__ import annotations

from itertools import islice
from math import inf

from cluster import features
from cluster.api import OF_ONE_GROUP, RaftRefused
from node.base.records.compression import COMPRESSED
from node.base.records.ingest import FEATURES
from node.partition.commands import ADDRESSED, Append
from node.partition.mqtt_session import OFFLINE
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.shared.model import topic_of_instance
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic, namespace_of
from node.store.metadata.topics.topic_settings import TopicSettings
from node.store.replica import codec
from node.store.replica.instance import InstanceStore
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_features
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_leadership import NOTHING_PROPOSED
from node.store.replica.shared_store import SharedStore
from node.v1.command_pb2 import Columns

# An instance is woken after this many commands, so that its queues never have much to classify.
UNATTENDED_COMMANDS_MAX = 1_000
_UNAPPLIED_BYTES_MAX = 1 << 20  # Only a loaded instance is throttled.
_PRODUCERS_MAX = 256  # Only a loaded instance expires them.
_SUBSCRIPTIONS_MAX = 16
_SCANNED_ROWS_MAX = 64  # in one decision
_SCANS_KEPT_MAX = 32_768
# Statistics would count such records as ready until a queue has classified them.
_NOT_READY = FEATURES["delay"] | ADDRESSED


class ParkedAppends:
    """Builds the commands that append to instances which no service holds."""

    def __init__(self, router: PartitionRouter) -> None:
        self._catalog = router.catalog
        self._instances = router.instances
        # No batch below this offset is compressed. The key is a topic's number and a term.
        self._uncompressed_ends: dict[tuple[int, int], int] = {}

    def host(self, group_id: int) -> LocalReplica | None:
        """Returns the shared group of a parked instance that is led here."""
        host = self._instances.host(group_id)
        if host is None:
            return None
        assert isinstance(host.store, SharedStore)
        is_parked = host.store.leadership.is_parked(topic_of_instance(group_id))
        return host if is_parked and host.group.is_leader else None

    def prepare(self, host: LocalReplica, topic: Topic, append: Append) -> InstanceCommand | None:
        """Stamps an append for a parked instance, or returns None if that has to be loaded.

        The topic's row must be current, and the command must be proposed before the loop runs.
        """
        if append.transaction is not None or append.features & _NOT_READY:
            return None
        if not topic.is_shared or self._catalog.is_passive(topic.number):
            return None
        if topic.number in self._catalog.closed_topics:
            return None
        try:
            return self._prepare(host, topic, append)
        except RaftRefused:
            return None  # Its opening has to wait.
        except OF_ONE_GROUP:
            return None  # Loading it reports the damage.

    def _prepare(self, host: LocalReplica, topic: Topic, append: Append) -> InstanceCommand | None:
        shared = host.store
        assert isinstance(shared, SharedStore)
        number = topic.number
        store = shared.cache.load(number)
        if store.machine.machine_version < features.SERVED_VERSION_MIN:
            self._instances.open(host, [topic])
        settings = effective_settings(self._catalog, topic)
        subscriptions = self._catalog.consuming_subscriptions(number)
        if len(subscriptions) > _SUBSCRIPTIONS_MAX or _needs_services(store, settings, append):
            return None
        if (stamp := store.parked_stamp()) is None:
            return None
        append.stamp = stamp
        append.grants = ()  # No consumer can get leases from a parked instance.

        # Bound the backlog from above, including the appends that are not applied yet.
        machine = store.machine
        proposed = shared.leadership.proposed.get(number, NOTHING_PROPOSED)
        added_bytes = proposed.batch_bytes + len(append.batch)
        records = machine.next_offset - machine.first_offset + proposed.records
        records += append.record_count
        _, stored_bytes = shared.sizes.of(number)
        size = stored_bytes + added_bytes
        if added_bytes > _UNAPPLIED_BYTES_MAX or 0 < settings.retention_bytes < size:
            return None
        rest_ms = settings.retention_ms or inf
        for subscription in subscriptions:
            if subscription.kind == SubscriptionKind.QUEUE:
                rest_ms = min(
                    rest_ms, self._queue_rest_ms(shared, subscription, append, records, size)
                )
        if (due_at_ms := self._instances.due_at_ms(rest_ms)) is None:
            return None  # The rest is too short.
        # Adding the topic's number keeps the queues of one exchange from waking together.
        index = max(machine.applied_index, proposed.last_index)
        if index and (index + number) % UNATTENDED_COMMANDS_MAX == 0:
            due_at_ms = stamp.wall_time_ms
        header = codec.encode_append(append, omits_batch=True)
        namespace = namespace_of(topic.name)
        return InstanceCommand(
            number,
            append,
            header,
            stays_parked=True,
            due_at_ms=due_at_ms,
            namespace=namespace,
            has_subscriptions=bool(subscriptions),
        )

    def _queue_rest_ms(
        self, shared: SharedStore, row: Subscription, append: Append, records: int, size: int
    ) -> float:
        """Returns for how long an append gives a queue no work. With it, the instance will store
        at most `records` records of `size` bytes."""
        settings = settings_with_policies(self._catalog, row)
        if settings.subject_filter or settings.filter or settings.selector:
            return 0
        rest_ms = _shortest_ttl_ms(append) if append.features & FEATURES["ttl"] else inf
        if (rules := settings.rules) is None:
            return rest_ms
        if rules.length_max is not None and records > rules.length_max:
            return 0
        if rules.length_bytes_max is not None:
            if size > rules.length_bytes_max or append.features & COMPRESSED:
                return 0
            if not self._is_uncompressed(shared, row.topic):
                return 0
        return rest_ms if rules.message_ttl_ms is None else min(rest_ms, rules.message_ttl_ms)

    def _is_uncompressed(self, shared: SharedStore, number: int) -> bool:
        """Returns whether the stored size is known to be an upper bound for that of the bodies."""
        store = shared.cache.load(number)
        key = number, shared.leader_term
        end = max(self._uncompressed_ends.get(key, 0), store.machine.first_offset)
        rows = store.index.rows(end) if end < store.machine.next_offset else ()
        for row in islice(rows, _SCANNED_ROWS_MAX):
            if row_features(row) & COMPRESSED:
                break
            end = row.next_offset
        if len(self._uncompressed_ends) >= _SCANS_KEPT_MAX:
            self._uncompressed_ends.clear()
        self._uncompressed_ends[key] = end
        return end >= store.machine.next_offset


def _needs_services(store: InstanceStore, settings: TopicSettings, append: Append) -> bool:
    """Returns whether the append would give work to a service other than the queues."""
    machine = store.machine
    if settings.compaction or (machine.mqtt.is_used and machine.mqtt.state.phase != OFFLINE):
        return True
    if append.producer is not None and machine.producers.count >= _PRODUCERS_MAX:
        return True
    return bool(append.dedup_id or append.dedup_ids) and store.lacks_settings(settings.machine)


def _shortest_ttl_ms(append: Append) -> float:
    """Returns the time until the first record expires. In both columns, 0 means never."""
    columns = Columns.FromString(append.columns)
    earliest_ms = min(filter(None, columns.expires_at_ms), default=inf)
    shortest_ms = min(filter(None, columns.ttl_ms), default=inf)
    return min(shortest_ms, earliest_ms - append.stamp.wall_time_ms)
