"""Lets the services use an instance of a shared group as if it had a Raft group of its own.

An instance's commands are proposed to the shared group, its *host*, with the topic's number in
front. The host supplies its leader and its term. The small commands of all instances share one
entry in each turn of the host.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from cluster.api import Group, NotLeader, Throttled
from cluster.buffers import Buffers, Encoded
from cluster.interfaces import Configuration
from node.partition.commands import Append, Command
from node.store.replica import codec, retained_entries
from node.store.replica.instance import InstanceStore
from node.store.replica.shared_entries import InstanceCommand, for_instances, merge_commands
from node.store.replica.shared_leadership import NOTHING_PROPOSED, Proposed
from node.store.replica.shared_store import SharedStore
from node.store.replica.store import PartitionStore
from node.v1.shared_pb2 import AtomicEntry, CopiesReceipt, InstanceImage

# An instance may fill only a part of its group's window, so that a flood leaves room for others.
UNAPPLIED_BYTES_MAX = 4 << 20
# Commands up to this size are never throttled, because acknowledgements and trims relieve a flood.
_SMALL_BYTES_MAX = 1 << 10


class InstanceGroup:
    """An adapter with the part of `Group`'s interface that services use.

    Log indexes count the commands of the instance, not the entries of the host. The adapter *holds*
    its instance in memory until `end`, which calls `ended` once. A `with` block keeps it from being
    ended as idle.
    """

    def __init__(
        self, host: Group, shared: SharedStore, number: int, ended: Callable[[InstanceGroup], None]
    ) -> None:
        self.host = host
        self.shared = shared
        self.store: InstanceStore = shared.instance(number)
        self.group_id = self.store.group_id
        self._now = asyncio.get_running_loop().time
        self.used_at = self._now()  # event loop time
        self.users = 0  # the open `with` blocks
        self.gate: Callable[[bytes], None] | None = None  # may reject a proposal by raising
        self._ended = ended
        self._end_reason: BaseException | None = None  # None until `end`
        shared.cache.hold(self.store, self.end)
        host.set_may_lag(False)  # A replica with readers must learn of commits at once.
        self.store.set_leader_term(shared.leader_term)
        # Take over the count of the commands that were proposed while the instance was not held.
        if (proposed := shared.leadership.proposed.get(number)) is not None:
            self.store.proposed_index = proposed.last_index

    def end(self) -> None:
        """Makes the instance look like a replica that was removed from this node."""
        if self._end_reason is None:
            self._end_reason = ConnectionError("the partition was unloaded")
            self.shared.cache.release(self.store.number)
            if not self.shared.cache.held:
                self.host.set_may_lag(True)
            self._ended(self)

    def __enter__(self) -> None:
        self.users += 1

    def __exit__(self, *_error: object) -> None:
        self.users -= 1
        self.touch()

    def touch(self) -> None:
        self.used_at = self._now()

    @property
    def failure(self) -> BaseException | None:
        return self._end_reason or self.host.failure

    @property
    def is_leader(self) -> bool:
        return self._end_reason is None and self.host.is_leader

    @property
    def term(self) -> int:
        return self.host.term

    @property
    def elected_term(self) -> int:
        return self.host.elected_term if self._end_reason is None else 0

    @property
    def replica_id(self) -> int:
        return self.host.replica_id

    @property
    def configuration(self) -> Configuration:
        return self.host.configuration

    @property
    def applied_index(self) -> int:
        return self.store.machine.applied_index

    @property
    def last_index(self) -> int:
        """The index of the last command that this leader has proposed or applied."""
        store = self.store
        is_current = store.leader_term == self.host.term
        return store.proposed_index if is_current else store.machine.applied_index

    @property
    def is_flooded(self) -> bool:
        return self.store.proposed_bytes - self.store.applied_bytes >= UNAPPLIED_BYTES_MAX

    def propose(
        self, data: Encoded, command: Command | None = None, *, expected_term: int = 0
    ) -> asyncio.Future[object]:
        """Works like `Group.propose`."""
        if not self.is_leader:
            raise NotLeader("this replica does not lead")
        head = data.head if isinstance(data, Buffers) else data
        if self.gate is not None:
            self.gate(head)
        store = self.store
        unapplied = store.proposed_bytes - store.applied_bytes
        if unapplied >= UNAPPLIED_BYTES_MAX and len(data) > _SMALL_BYTES_MAX:
            raise Throttled(f"{unapplied} bytes wait for a quorum, at most {UNAPPLIED_BYTES_MAX}")
        command = command or codec.decode(bytes(data))
        header = head[: len(data) - len(command.batch)] if type(command) is Append else head
        # A large batch keeps its entry in the log, and must not hold the space of other queues.
        future = self.host.propose_mergeable(
            InstanceCommand(store.number, command, header),
            merge_commands,
            expected_term=expected_term,
            is_alone=len(data) >= retained_entries.REFERENCED_BYTES_MIN,
        )
        store.proposed_index += 1
        store.proposed_bytes += len(data)
        self.used_at = self._now()
        return future

    async def read_index(self) -> int:
        """Works like `Group.read_index`."""
        with self:
            await self.host.read_index()
        if self._end_reason is not None:
            raise NotLeader(str(self._end_reason))
        return self.applied_index


def propose_parked(
    host: Group, shared: PartitionStore, command: InstanceCommand
) -> asyncio.Future[object]:
    """Works like `InstanceGroup.propose` for an instance that is not held. The caller must have
    checked that its topic is shared and writable."""
    assert isinstance(shared, SharedStore)
    if not host.is_leader:
        raise NotLeader("this replica does not lead")
    if host.gate is not None:
        host.gate(command.header)
    is_alone = command.size >= retained_entries.REFERENCED_BYTES_MIN
    with _counting_in_flight(shared, [command]):
        return host.propose_mergeable(
            command, merge_commands, expected_term=shared.leader_term, is_alone=is_alone
        )


def propose_commands(
    host: Group,
    shared: PartitionStore,
    commands: Sequence[InstanceCommand],
    receipt: CopiesReceipt | None = None,
    images: Sequence[InstanceImage] = (),
    atomic: AtomicEntry | None = None,
) -> asyncio.Future[object]:
    """Proposes commands for several instances as one entry. The future's result lists the reply to
    each command, and is empty if there are `images`. The InstanceCommands message in shared.proto
    documents `receipt`, `images` and `atomic`, which are passed through.

    The caller must have checked that their topics are shared and writable. It raises the errors of
    `Group.propose`.
    """
    assert isinstance(shared, SharedStore)
    decoded = [addressed.command for addressed in commands]
    data = for_instances(commands, receipt, images, atomic)
    with _counting_in_flight(shared, commands):
        return host.propose(data, decoded, expected_term=shared.leader_term)


@contextmanager
def _counting_in_flight(shared: SharedStore, commands: Sequence[InstanceCommand]) -> Iterator[None]:
    """Counts the commands that the block proposes, unless it raises."""
    # A held instance counts its commands in flight itself. The shared store counts for the others.
    unheld: dict[int, Proposed] = {}
    for addressed in commands:
        number = addressed.number
        if number in shared.cache.held:
            continue
        earlier = unheld.get(number) or shared.leadership.proposed.get(number, NOTHING_PROPOSED)
        last_index, records, batch_bytes = earlier
        if type(addressed.command) is Append:
            records += addressed.command.record_count
            batch_bytes += len(addressed.command.batch)
        if not last_index:  # No command is in flight, so the count continues from the applied ones.
            last_index = shared.cache.command_count(number)
        unheld[number] = Proposed(last_index + 1, records, batch_bytes)
    yield
    shared.leadership.proposed.update(unheld)
    for addressed in commands:
        if addressed.number not in unheld:
            store, _ = shared.cache.held[addressed.number]
            store.proposed_index += 1
            store.proposed_bytes += addressed.size
