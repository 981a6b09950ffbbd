"""Finds a queue for the requests that only read it, which also work on a read-only topic."""

from __future__ import annotations

from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.queues.queue import Queue
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import read_only_refusal, stored_id
from node.store.replica.local import LocalReplica


def view_queue(
    catalog: TopicCatalog, find: FindQueue, local: LocalReplica, subscription_id: str
) -> tuple[Queue, QueueLeader | None]:
    """Returns the queue, and its leader unless the topic is read-only. Raises what `find` does."""
    if read_only_refusal(catalog, local.topic) is None:
        leader = find(local.group_id, subscription_id)[1]
        return leader.queue, leader
    machine = local.store.machine
    if (queue := machine.queues.get(stored_id(catalog, local, subscription_id))) is None:
        # Its opening has not been copied yet, so it is shown as empty.
        queue = Queue(0, subscription_id, machine.stable_offset, machine.queues.context)
    return queue, None
