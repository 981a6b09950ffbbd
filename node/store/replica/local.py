"""Lists the partition replicas that are open on this node. reconciler.py opens and deletes them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain

from cluster.api import Cluster, Group
from node.store.replica.attention import Attention
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.leader_state import BackupHold, RecentPulls, RedisStreamState
from node.store.replica.store import PartitionStore
from node.store.storage.raft_log import RaftLog

# Checks a command before it is proposed. It takes the topic's number, the store of the topic's Raft
# group and the command, and raises an error to reject it.
ProposalGate = Callable[[int, PartitionStore, bytes], None]


@dataclass(slots=True)
class LocalReplica:
    """One replica of a partition: its Raft group, its applied state and its log.

    A partition either has a Raft group of its own, or is an instance in a shared group.
    """

    group: Group | InstanceGroup
    store: PartitionStore
    log: RaftLog
    topic: int  # the topic's number in the catalog
    partition: int
    redis: RedisStreamState = field(default_factory=RedisStreamState)
    pulls: RecentPulls = field(default_factory=RecentPulls)
    backup_hold: BackupHold = field(default_factory=BackupHold)
    # Why the records that statistics have read last were given up, or None, by offset.
    letter_reasons: dict[int, str | None] = field(default_factory=dict)
    _move_back_index: int = 0  # the last log entry proposed here that may move a subscription back
    group_id: int = field(init=False)
    raft: Group = field(init=False)  # For an instance, this is the replica of the shared group.

    def __post_init__(self) -> None:
        self.group_id = self.group.group_id
        self.raft = self.group.host if isinstance(self.group, InstanceGroup) else self.group

    @property
    def has_unadmitted_appends(self) -> bool:
        """Whether appends from before the instance was loaded are still in flight."""
        return (
            isinstance(self.group, InstanceGroup)
            and self.topic in self.group.shared.leadership.proposed
        )

    @property
    def opening(self) -> asyncio.Future[object] | None:
        """The proposal of an instance's first commands, while it is in flight."""
        group = self.group
        return (
            group.shared.leadership.openings.get(self.topic)
            if isinstance(group, InstanceGroup)
            else None
        )

    def moves_back(self) -> None:
        """Announces that the next proposal may move a subscription to an earlier offset."""
        self._move_back_index = self.group.last_index + 1

    @property
    def is_moving_back(self) -> bool:
        """Whether a proposal announced by `moves_back` is pending. Retention must keep consumed
        records meanwhile, because the subscription may need them again."""
        return self.store.machine.applied_index < min(self._move_back_index, self.group.last_index)


class LocalReplicas:
    """Finds the open replicas and the loaded instances of this node by group id."""

    def __init__(self, cluster: Cluster, *, gate: ProposalGate) -> None:
        self.gate = gate
        self.instances: dict[int, LocalReplica] = {}  # maintained by metadata/instances.py
        self.attention = Attention()
        self.opened = 0  # the number of replicas opened since the node started
        self.is_catalog_current = False  # The catalog of a restarted node may be outdated.
        self._replicas: dict[int, LocalReplica] = {}
        self._led: dict[int, LocalReplica] = {}  # may include recently deposed leaders
        cluster.watch_leaders(self._leader_changed)

    def get(self, group_id: int) -> LocalReplica | None:
        """Returns a replica or a loaded instance."""
        return self._replicas.get(group_id) or self.instances.get(group_id)

    def of_raft_group(self, group_id: int) -> LocalReplica | None:
        """Returns a replica, but never an instance. A topic keeps its group id when it moves out
        of a shared group, so both can exist for a while."""
        return self._replicas.get(group_id)

    def all(self) -> list[LocalReplica]:
        """Returns the replicas of Raft groups, without instances."""
        return list(self._replicas.values())

    def led(self) -> list[LocalReplica]:
        """Returns the replicas and instances that lead their group and are ready to serve."""
        known = chain(self._led.values(), self.instances.values())
        return [local for local in known if local.store.leader_term]

    def led_among(self, group_ids: Iterable[int]) -> list[LocalReplica]:
        replicas = (self._led.get(one) or self.instances.get(one) for one in group_ids)
        return [local for local in replicas if local is not None and local.store.leader_term]

    def add(self, local: LocalReplica) -> None:
        self._replicas[local.group_id] = local
        self.opened += 1

    def remove(self, local: LocalReplica) -> None:
        del self._replicas[local.group_id]
        self._led.pop(local.group_id, None)
        self.attention.forget(local.group_id)

    def _leader_changed(self, group_id: int) -> None:
        local = self._replicas.get(group_id)
        if local is not None and local.group.is_leader:
            self._led[group_id] = local
        else:
            self._led.pop(group_id, None)
