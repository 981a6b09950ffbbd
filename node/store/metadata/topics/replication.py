"""Defines the pending replication factor, which a topic gets once the cluster has enough nodes.

A topic that was created or restored on too few nodes keeps the factor that it should have in the
`replication_factor` of its stored settings. Backups therefore include it, and older releases, which
read the factor only from the catalog row, ignore it.
"""

from __future__ import annotations

from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.admin_pb2 import TopicConfig

_FAULT_TOLERANT_FACTOR_MIN = 3  # A majority of two replicas is both of them.


def pending_factor(topic: Topic) -> int:
    """Returns the replication factor that the topic waits for, or 0."""
    wanted = TopicConfig.FromString(topic.settings).replication_factor
    return wanted if wanted > topic.replication_factor else 0


def fragile_topics(tables: TopicTables) -> list[Topic]:
    """Returns the topics that the failure of one node can stop, even with all replicas in sync.

    A cluster of one node has none, because nobody expects it to survive that.
    """
    if len(tables.machines()) < 2:
        return []
    topics = tables.topics(with_internal=True)
    return [topic for topic in topics if topic.replication_factor < _FAULT_TOLERANT_FACTOR_MIN]
