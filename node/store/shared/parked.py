"""Lets monitoring read the instances that are led here but not loaded, without loading them."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from heapq import nlargest
from typing import Generic, TypeVar

from cluster.api import OF_ONE_GROUP
from node.base.rpc.call import Deadline
from node.store.metadata.instances import Instances
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore

T = TypeVar("T")

READ_US = 500  # the cost of a reading that is not remembered
# A new leader may have thousands to read. Several passes share them, so that none times out.
READING_S = 1.5
_UNUSED_MAX = 80  # in one shared group
LOADED_SHOWN_MAX = 1_000
_LATEST_SHOWN_MAX = 200  # A busy queue whose consumers keep up stores little.


def busiest_instances(replicas: Iterable[LocalReplica]) -> list[LocalReplica]:
    """Returns those of the instances that store the most records, or have changed last."""
    instances = [local for local in replicas if local.group is not local.raft]
    largest = nlargest(LOADED_SHOWN_MAX, instances, key=_span)
    latest = nlargest(_LATEST_SHOWN_MAX, instances, key=lambda one: one.store.machine.wall_time_ms)
    return list({one.topic: one for one in largest + latest}.values())


def _span(local: LocalReplica) -> int:
    return local.store.machine.next_offset - local.store.machine.first_offset


class ParkedReadings(Generic[T]):
    """Remembers a small result for each parked instance.

    On the leader, every change of an instance or of its catalog rows loads it, so a result is valid
    until then or until the term ends. `count` rises with each reading.
    """

    def __init__(self, instances: Instances) -> None:
        self.count = 0
        self._instances = instances
        self._known: dict[int, tuple[int, T]] = {}  # the term and the result, by instance id
        instances.led_watchers.append(self._forget)

    def get(self, topic: Topic, read: Callable[[LocalReplica], T], within: Deadline) -> T | None:
        """Returns None unless the instance is led here, and was read by the deadline. It must not
        be loaded.

        `read` gets a replica that does not lead, has the shared group as its group, and must not
        be kept.
        """
        group_id = topic.group_ids[0]
        host = self._instances.host(group_id)
        if host is None or not (host.group.is_leader and (term := host.store.leader_term)):
            return None
        if (known := self._known.get(group_id)) is None or known[0] != term:
            if not within.left_s():
                return None
            shared = host.store
            assert isinstance(shared, SharedStore)
            self.count += 1
            try:
                store = shared.instance(topic.number)
                known = term, read(LocalReplica(host.group, store, host.log, topic.number, 0))
            except OF_ONE_GROUP:
                return None  # Requests report the damage.
            finally:
                if shared.loaded_count > len(shared.held) + _UNUSED_MAX:
                    shared.unload_unused()
            self._known[group_id] = known
        return known[1]

    def keep(self, group_ids: Container[int]) -> None:
        """Forgets the results of all other instances."""
        self._known = {one: known for one, known in self._known.items() if one in group_ids}

    def _forget(self, group_id: int) -> None:
        self._known.pop(group_id, None)
