"""Distinguishes the dead letters in a partition from records that only look like one."""

from __future__ import annotations

import re

from node.base.records.deaths import deaths_of, reason_of
from node.delivery.dead_letters.letters import Letter, letter_of
from node.delivery.dead_letters.provenance import append_of, is_given_up
from node.delivery.dead_letters.targets import QueueAddress, TargetFinder, address_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica.local import LocalReplica
from node.store.storage.record_index import RecordRow
from quorumq.v1.records_pb2 import Record

# Before machine version 10, a routed letter has this dedup id. The group is its subscription's id.
_EARLIER_ID = re.compile(r"[^/]+/\d+/([^/]+)/\d+")


class LetterRecognizer:
    """Serves one scan of a partition.

    A producer can write the header of a dead-letter exchange, and could thereby have a redrive
    deliver to another team's queue. The header therefore needs evidence that the broker wrote it.
    """

    def __init__(self, catalog: TopicCatalog, topic: Topic, local: LocalReplica) -> None:
        self._catalog = catalog
        self._topic = topic
        self._local = local
        self._targets = TargetFinder(catalog)
        self._batch = -1, False  # the latest base offset, and whether the batch has an origin

    def letter_of(self, record: Record, row: RecordRow) -> Letter | None:
        """Returns how a record of this batch was last given up, or None if it is no dead letter.

        Raises CorruptEntry.
        """
        # An exchange removes the headers of a dead-letter topic, so those are the later ones.
        if (letter := letter_of(record)) is not None or (history := deaths_of(record)) is None:
            return letter
        death, origin = history.deaths[0], history.origin
        # The name is used, because a restore may have renamed the namespace.
        namespace = namespace_of(self._topic.name)
        source = address_of(self._catalog, namespace, death.queue, origin.topic)
        if not source.topic or not (self._has_origin(row) or self._is_earlier(record, row, source)):
            return None
        partition = origin.partition if origin.topic else None
        at_ms = origin.at_ms or death.first_at_ms
        return Letter(reason_of(history), source.topic, partition, source.subscription, at_ms)

    def _has_origin(self, row: RecordRow) -> bool:
        if self._batch[0] != row.base_offset:
            self._batch = row.base_offset, is_given_up(append_of(self._local, row))
        return self._batch[1]

    def _is_earlier(self, record: Record, row: RecordRow, source: QueueAddress) -> bool:
        """Accepts the letters that an upgrade or a restore has left without an origin."""
        catalog, machine = self._catalog, self._local.store.machine
        if machine.origins.precedes_upgrade(machine.machine_version, row.base_offset):
            return True
        topic = catalog.topic_by_name(source.topic)
        queue = topic and catalog.subscription_by_name(topic.number, source.subscription)
        if machine.origins.is_imported(row.base_offset):
            return not queue or self._topic.name in self._targets.targets_of(queue)
        match = _EARLIER_ID.fullmatch(record.dedup_id)
        return match is not None and (not queue or queue.subscription_id == match[1])
