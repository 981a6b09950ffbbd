"""Delays the progress of all consumers on this node, while a backup captures partitions.

A worker publishes its result before it acknowledges its job. A backup that captures the result's
partition first and the job's partition later would have neither. The backup therefore holds the
settlements of all nodes, and only then takes its last captures (node/cli/backup/cut.py).

A hold is not replicated, so it is only as good as the leaders that know of it. A capture lists the
holds that have certainly kept settlements out of its partition, and the backup checks that list.
"""

import asyncio
from dataclasses import dataclass

from cluster.api import RandomSource, Transferring
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import CHANGES, FOR_INSTANCES

# The commands with which a client can declare that it has finished with a record.
_SETTLING = frozenset(
    (
        "change_entries",
        "change_group",
        "change_mqtt_session",
        "commit_positions",
        "deliver",
        "stage_inputs",
        "trim",
        "truncate_undo_log",  # On a standby, this makes settlements final.
    )
)


class SettlementsHeld(Transferring):
    """A backup holds settlements. Callers repeat the proposal, as during a change of leader."""


@dataclass(slots=True)
class _Hold:
    token: int  # Random, so that a hold which begins again cannot pass for its first run.
    terms: dict[int, int]  # of the Raft groups that this node led when the hold began
    expires_at: float = 0.0  # loop time

    def covers(self, local: LocalReplica) -> bool:
        """Returns whether every proposal since the hold began has passed this node's gate."""
        term = local.raft.elected_term
        is_first_leader = local.log.first_index == 1 and local.log.term(1) == term
        return term > 0 and (is_first_leader or self.terms.get(local.raft.group_id) == term)


class SettlementHolds:
    """Keeps the holds of this node by their holders, which are the random ids of backups."""

    def __init__(self, random: RandomSource) -> None:
        self._random = random
        self._holds: dict[int, _Hold] = {}

    def hold(self, holder: int, duration_s: float, replicas: list[LocalReplica]) -> int:
        """Begins or extends a hold, and returns its token. `replicas` are those of this node."""
        self._drop_expired()
        if holder not in self._holds:
            terms = {local.raft.group_id: local.raft.elected_term for local in replicas}
            self._holds[holder] = _Hold(self._random.randrange(0, 1 << 64), terms)
        hold = self._holds[holder]
        hold.expires_at = asyncio.get_running_loop().time() + duration_s
        return hold.token

    def release(self, holder: int) -> None:
        self._holds.pop(holder, None)

    @property
    def is_active(self) -> bool:
        self._drop_expired()
        return bool(self._holds)

    def tokens_covering(self, local: LocalReplica) -> list[int]:
        """Returns the holds since whose start no settlement was proposed for the partition."""
        self._drop_expired()
        return [hold.token for hold in self._holds.values() if hold.covers(local)]

    def check(self, data: bytes) -> None:
        """Raises SettlementsHeld if the encoded command has to wait."""
        # The commands in an entry for several instances are checked one by one.
        if not self._holds or data[0] in (CHANGES, FOR_INSTANCES):
            return
        if self.is_active and codec.header_of(data).WhichOneof("kind") in _SETTLING:
            raise SettlementsHeld("a backup is capturing the partitions")

    def _drop_expired(self) -> None:
        now = asyncio.get_running_loop().time()
        self._holds = {key: hold for key, hold in self._holds.items() if now < hold.expires_at}
