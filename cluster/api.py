"""The public interface of this package: the cluster as one node sees it.

    leader_of, leader_change ...   the leaders of groups
    catalog, controller            reading and changing the cluster's metadata
    calls                          making and serving calls between nodes (calls.py)
    transfers                      the rate limit and progress of bulk copies (transfers.py)
    create_replica ...             this node's replicas; a Group offers proposals and reads

interfaces.py defines the storage, transport and clocks that the caller must provide.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from dataclasses import dataclass, field

from cluster.admission import Admission
from cluster.calls import PeerCalls, PeerMethod, peer_method
from cluster.claims import Claims, MistakenFounding
from cluster.cluster_time import NO_JUMP, ClusterTime, IgnoredJump, SavedTime
from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.controller.apply_members import refuse_worker
from cluster.controller.catalog import Catalog
from cluster.controller.codec import Codec
from cluster.controller.last_resort import LastResort
from cluster.controller.leader_balance import BalanceOptions, LeaderBalance
from cluster.controller.leader_reach import LeaderReach
from cluster.controller.losses import loss_of, lost_with
from cluster.controller.machine import CatalogMachine
from cluster.controller.model import CONTROLLER_GROUP_ID, Member, UnknownMachineVersion
from cluster.controller.partition_driver import PartitionDriver
from cluster.controller.reconciler import Reconciler
from cluster.controller.tables import Changes
from cluster.disk_health import DiskHealth
from cluster.divergence import Conflict, stored_entry
from cluster.duplicates import DuplicateNode, Duplicates
from cluster.errors import ControllerUnavailable, ProposalLost, ProposalOutcomeUnknown
from cluster.founding import GREET, REGISTER, Founding, Membership, announced, check_registrant
from cluster.group import OF_ONE_GROUP, Group
from cluster.hand_over import hand_over_leaderships
from cluster.host import Host
from cluster.host_options import HostOptions
from cluster.identity import RESTORED_NODE, Identity
from cluster.initial_peers import InitialPeers
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    Clock,
    CorruptEntry,
    Engine,
    Envelope,
    Load,
    LogStore,
    LostDurableData,
    Machine,
    Peer,
    PeerAbsent,
    PeerError,
    Receiver,
    SnapshotStore,
    StorageError,
    Transport,
    WriteBatch,
    shown,
)
from cluster.load import LoadMeter
from cluster.member_directory import MemberDirectory
from cluster.old_catalog import raise_old_catalog
from cluster.old_releases import PeerTooOld
from cluster.raft.configuration import Configuration
from cluster.raft.errors import NotLeader, RaftRefused, Throttled, Transferring
from cluster.raft.state import RaftOptions, RandomSource
from cluster.reach import watch_reach
from cluster.readiness import Readiness
from cluster.recovery import Recovery, RecoveryRefused
from cluster.registration import NotAMember, Registration
from cluster.resumption import ControllerReplaced, Resumption
from cluster.running_clock import RunningClock
from cluster.runs import NodeRestored, Runs, begin_run
from cluster.space import Claim, NotEnoughSpace, Purpose, SpaceAccount
from cluster.tasks import TaskGroup
from cluster.token_bucket import TokenBucket
from cluster.transfers import Transfer, TransferKind, TransferProgress, Transfers
from cluster.v1 import calls_pb2 as pb
from cluster.withdrawal import DISK_HANGS

__all__ = [
    "MEMBERSHIP_KEY",
    "NO_JUMP",
    "OF_ONE_GROUP",
    "Bootstrap",
    "CatalogMachine",
    "Changes",
    "Claim",
    "Cluster",
    "ClusterOptions",
    "ClusterTime",
    "Codec",
    "Conflict",
    "ControllerAccess",
    "ControllerReplaced",
    "ControllerUnavailable",
    "DuplicateNode",
    "Group",
    "HostOptions",
    "IgnoredJump",
    "Leadership",
    "Membership",
    "MistakenFounding",
    "NodeRestored",
    "NotAMember",
    "NotEnoughSpace",
    "NotLeader",
    "PeerAbsent",
    "PeerCalls",
    "PeerError",
    "PeerMethod",
    "PeerTooOld",
    "Platform",
    "ProposalLost",
    "ProposalOutcomeUnknown",
    "Purpose",
    "RaftOptions",
    "RaftRefused",
    "RandomSource",
    "RecoveryRefused",
    "SavedTime",
    "SpaceAccount",
    "Throttled",
    "TokenBucket",
    "Transfer",
    "TransferKind",
    "TransferProgress",
    "Transferring",
    "Transfers",
    "UnknownMachineVersion",
    "begin_run",
    "peer_method",
    "stored_entry",
]

logger = logging.getLogger(__name__)

MEMBERSHIP_KEY = (
    b"\xff" * 8 + b"m"
)  # outside every group's key range; see node/store/storage/keys.py

# The controller's entries applied in one turn. Creating a topic of 1,000 partitions is a 4 KiB
# entry that takes 10 ms to apply.
_CONTROLLER_APPLY_BYTES_MAX = 8 << 10

Leadership = tuple[int, int]  # node id, term


@dataclass(frozen=True, slots=True, kw_only=True)
class Platform:
    """A node's environment, which is real in node/server/node.py and virtual in the simulator.

    `failed` is called once when an error must stop the process. `busy_s` is for `LoadMeter`.
    """

    engine: Engine
    new_transport: Callable[[Receiver], Transport]
    clock: Clock
    busy_s: Callable[[], float]
    random: RandomSource
    failed: Callable[[BaseException], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Bootstrap:
    """This node's identity and the means of finding its cluster (founding.py).

    `may_found` is False for a node that has lost its data. `bind_cluster` receives the cluster id
    on every start.
    """

    me: c.Announcement
    identity: Identity
    initial_peers: Mapping[int, str]  # node id -> peer endpoint, including this node
    may_found: bool
    new_cluster_id: Callable[[], str]
    bind_cluster: Callable[[str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options of the groups and their host. The controller group differs from partitions in
    that it announces commits immediately and never quiesces."""

    raft: RaftOptions
    host: HostOptions
    balance: BalanceOptions = field(default_factory=BalanceOptions)


class Cluster:
    """One node's part in the cluster. It implements cluster.interfaces.Receiver."""

    def __init__(
        self,
        platform: Platform,
        bootstrap: Bootstrap,
        options: ClusterOptions,
        *,
        machine: CatalogMachine,
        controller_storage: Callable[[], tuple[LogStore, SnapshotStore]],
    ) -> None:
        """`machine` is the controller's state machine, including this node's catalog extensions.
        `controller_storage` opens the stores of its replica and may raise StorageError."""
        self.me = me = bootstrap.me
        self.node_id = me.node_id
        self.platform = platform
        self._bootstrap = bootstrap
        self.label = bootstrap.identity.label
        self._options = options
        self._controller_storage = controller_storage
        self._draining = False
        self._tasks = TaskGroup(f"cluster-{me.node_id}", on_failure=self.task_failed)
        self.load = LoadMeter(platform.busy_s)
        self.host = host = self._new_host()
        self.calls = host.calls
        self.time = host.time
        self._founding = Founding(
            me=me,
            boot_id=bootstrap.identity.boot_id,
            may_found=bootstrap.may_found,
            wait_ms=options.host.founding_wait_ms,
            peers=bootstrap.initial_peers,
            calls=self.calls,
            membership=self._read_membership(),
            keep=self._store_membership,
            new_cluster_id=bootstrap.new_cluster_id,
        )
        self.machine = machine
        self.controller = ControllerAccess(host, machine, bootstrap.identity.boot_id)
        self.recovery = Recovery(host, self.controller)
        self.readiness = Readiness(host, self.controller)
        self._directory = MemberDirectory(host, self.catalog, bootstrap.initial_peers)
        self._runs = Runs(bootstrap.identity, host, self.controller, platform.failed)
        self.admission = self._new_admission()
        self._duplicates = Duplicates(self.label, host, self._write_membership, platform.failed)
        self._registration = Registration(
            me=me, host=host, controller=self.controller, failed=platform.failed
        )
        self._initial_peers = InitialPeers(
            me=me, peers=bootstrap.initial_peers, calls=self.calls, controller=self.controller
        )
        self.resumption = Resumption(me, host, self.controller, self.recovery)
        self._claims = Claims(
            me, host, self.controller, self._founding, self._write_membership, platform.failed
        )
        self.driver = PartitionDriver(host, self.catalog, self.controller.propose)
        self.reconciler = Reconciler(host, self.machine, self.controller.propose)
        self._balance = LeaderBalance(host, self.machine, self.driver.ask_transfer, options.balance)
        self._leader_reach = LeaderReach(host, self.machine, self.driver.ask_transfer)
        self.machine.on_change(self._catalog_changed)
        self.calls.serve(REGISTER, self._register)

    def _new_admission(self) -> Admission:
        identity = self._bootstrap.identity
        peers = self._bootstrap.initial_peers
        return Admission(identity, self.host, self.catalog, self._directory, peers, self._runs)

    def _new_host(self) -> Host:
        platform = self.platform
        return Host(
            node_id=self.node_id,
            engine=platform.engine,
            transport=platform.new_transport(self),
            clock=platform.clock,
            load=self.load,
            random=platform.random,
            options=self._options.host,
            failed=platform.failed,
        )

    # --- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Returns once this node belongs to a cluster. Its groups find their leaders afterwards.

        Raises StorageError, UnknownMachineVersion or NotAMember.
        """
        is_restart = self._founding.membership is not None
        self._claims.check_stored_claim()
        self._duplicates.check_stored_refusal(self._founding.membership)
        membership = await self._founding.find_place()
        self._bootstrap.bind_cluster(membership.cluster_id)
        logger.info("this node belongs to cluster %s", shown(membership.cluster_id))
        for node_id, endpoint in self._bootstrap.initial_peers.items():
            self._directory.set_peer(node_id, endpoint)
        for number, founder in enumerate(membership.founders, start=1):
            self.host.peers.set_replica(CONTROLLER_GROUP_ID, number, founder.node_id)
        founders = range(1, len(membership.founders) + 1)
        log, snapshots = self._controller_storage()
        raft = self._options.raft
        controller = self.host.create_replica(
            group_id=CONTROLLER_GROUP_ID,
            replica_id=membership.controller_replica_id,
            log=log,
            snapshots=snapshots,
            machine=self.machine,
            founding=Configuration.of(founders) if founders else None,
            options=RaftOptions(
                election_ticks=raft.election_ticks,
                heartbeat_ticks=raft.heartbeat_ticks,
                quiesce_ticks=0,
                announce_commit=True,
                apply_bytes_max=_CONTROLLER_APPLY_BYTES_MAX,
            ),
        )
        if len(founders) == 1 and not controller.last_index:
            controller.campaign()  # The sole voter of a new group has no leader to wait for.
        self.host.start()
        if is_restart and not await self._initial_peers.check():
            watch = self._initial_peers.watch(self.platform.failed)
            self._tasks.start(watch, name="initial-peers")
        self._tasks.start(self._registration.run(membership), name="registration")
        self._tasks.start(self._registration.keep_current(), name="own row")
        raising = raise_old_catalog(self.host, self.controller, self.platform.failed)
        self._tasks.start(raising, name="old catalog")
        self._tasks.start(watch_reach(self.host, self.catalog, self.me.peer_endpoint), name="reach")
        self._tasks.start(self._directory.seek_unreached(), name="directory")
        self._tasks.start(self._claims.run(), name="claims")
        self._tasks.start(self._runs.count_periods(), name="periods")
        self._tasks.start(self.driver.run(), name="driver")
        self._tasks.start(self.reconciler.run(), name="reconciler")
        self._tasks.start(self._balance.run(), name="leader-balance")
        self._tasks.start(self._leader_reach.run(), name="leader-reach")
        if self.leads_last:
            last_resort = LastResort(self.host, self.machine, self.driver.ask_transfer)
            self._tasks.start(last_resort.run(), name="last-resort")
        if self.host.salvage_marks.below:
            self._tasks.start(self._resume(), name="resumption")

    async def _resume(self) -> None:
        has_peers = len(self._bootstrap.initial_peers) > 1
        if replica_id := await self.resumption.resume_controller(has_peers=has_peers):
            self._restart_with_controller_replica(replica_id)
        else:
            await self.resumption.resume_partitions()

    async def await_stranded(self) -> None:
        """Returns when this empty node cannot expect to join its cluster; see Founding."""
        await self._founding.is_stranded.wait()

    def start_draining(self) -> None:
        """Tells the other nodes to give this one no more leaderships, because it is stopping."""
        self._draining = True
        self.host.set_avoids_leadership(True)

    async def stop(self) -> None:
        """Stops all tasks and replicas. The engine stays open."""
        await self._tasks.cancel_and_wait()
        await self.host.close()

    def _read_membership(self) -> Membership | None:
        stored = self.platform.engine.get(MEMBERSHIP_KEY)
        return Membership.decode(stored) if stored else None

    def _write_membership(self, membership: Membership) -> None:
        engine = self.platform.engine
        batch = engine.new_batch()
        batch.put(MEMBERSHIP_KEY, membership.encode())
        engine.write(batch)

    async def _store_membership(self, membership: Membership) -> None:
        self._write_membership(membership)
        await self.platform.engine.sync()

    def _restart_with_controller_replica(self, replica_id: int) -> None:
        """Deletes the controller's replica, and stops the node so that it starts with a new one."""
        assert self._founding.membership is not None
        membership = Membership(self._founding.membership.cluster_id, replica_id)
        group, batch = self.host.groups[CONTROLLER_GROUP_ID], self.platform.engine.new_batch()
        replaced = ControllerReplaced("its salvaged replica of the catalog has been replaced")
        group.stop(replaced)
        group.drop(batch)
        self.host.salvage_marks.trust(batch, replica_id, from_term=0)
        batch.put(MEMBERSHIP_KEY, membership.encode())
        self.platform.engine.write(batch)
        self.platform.failed(replaced)

    def task_failed(self, name: str, error: BaseException) -> None:
        """Stops the node. It is the failure handler for task groups that the node depends on."""
        logger.critical("task %s failed: %r", name, error, exc_info=error)
        self.platform.failed(error)

    # --- the catalog -----------------------------------------------------------------------------

    @property
    def catalog(self) -> Catalog:
        """The local copy of the cluster's metadata, which may lag behind the controller."""
        return self.machine.catalog

    def on_change(self, listener: Callable[[Changes], None]) -> None:
        """Calls `listener` after each catalog change. It runs within a turn, so it must be
        synchronous and fast."""
        self.machine.on_change(listener)

    @property
    def follows_controller(self) -> bool:
        """Whether this node receives catalog updates. If its controller replica has stopped, it
        learns of no new groups or members, even though the controller has a leader."""
        return self.host.groups[CONTROLLER_GROUP_ID].failure is None

    @property
    def is_salvaged(self) -> bool:
        """Whether the catalog comes from a damaged disk, and receives no updates yet."""
        controller = self.host.groups.get(CONTROLLER_GROUP_ID)
        return controller is not None and controller.is_salvaged

    def _catalog_changed(self, changes: Changes) -> None:
        self._directory.follow(changes)
        self.driver.follow(changes)
        member, membership = self.catalog.member(self.node_id), self._founding.membership
        if (
            member is not None
            and membership is not None
            and member.controller_replica_id == membership.controller_replica_id
            and member.incarnation != self.me.incarnation
        ):
            # The node would otherwise delete all its replicas, as those of another incarnation.
            self.platform.failed(LostDurableData("the node's identity does not match its data"))

    # --- leaders ---------------------------------------------------------------------------------

    def leader_of(self, group_id: int) -> Leadership | None:
        """Returns the group's leader, if this node knows of one that is ready to serve."""
        return self.host.peers.leader_of(group_id)

    async def leader_change(self, group_id: int, seen: Leadership | None) -> None:
        """Waits until leader_of(group_id) differs from `seen` or the group is deleted.

        It returns immediately if the leader already differs. The leader may equal `seen` again by
        the time it returns, which lets a caller that got NOT_LEADER retry once that leader is
        ready.
        """
        await self.host.peers.leader_change(group_id, seen)

    def watch_leaders(self, changed: Callable[[int], None]) -> None:
        """Calls `changed(group_id)` after each change of `leader_of`."""
        self.host.peers.watch_leaders(changed)

    def forget_leader(self, group_id: int, leadership: Leadership) -> None:
        """Discards a presumed leader that has replied that it does not lead."""
        node_id, term = leadership
        self.host.forget_leader(group_id, node_id=node_id, term=term)

    async def transfer_leadership(self, group_id: int, *, from_node: int, to_node: int) -> None:
        """Asks the node that leads the group to transfer it to `to_node`. Raises PeerError."""
        await self.driver.ask_transfer(from_node, group_id, to_node)

    def start_first_election(self, group: Group, preferred_nodes: tuple[int, ...]) -> None:
        """Makes the replica of a new group campaign as soon as none of these nodes may lead."""
        self.host.start_first_election(group, preferred_nodes)

    def may_lead(self, node_id: int) -> bool:
        """Returns whether leaderships may be transferred to the node."""
        return self.host.may_lead(node_id)

    def is_last_resort(self, node_id: int) -> bool:
        """Returns whether the node accepts only the leaderships that no other node can take."""
        return self.host.is_last_resort(node_id)

    def possible_leaders(self, node_ids: Collection[int]) -> list[int]:
        """Returns those of the nodes that may lead or, if none may, those that are last resorts."""
        return self.host.possible_leaders(node_ids)

    @property
    def leads_last(self) -> bool:
        """Whether this node is configured to lead only the groups that no other node can."""
        return self.host.options.leads_last

    def set_avoids_leadership(self, avoids_leadership: bool) -> None:
        """Sets whether this node should avoid leadership. A draining node always does."""
        self.host.set_avoids_leadership(avoids_leadership or self._draining)

    @property
    def disk(self) -> DiskHealth:
        """Whether this node's disk is slow or hangs."""
        return self.host.disk

    @property
    def space(self) -> SpaceAccount:
        """The claims on this node's disk."""
        return self.host.space

    def set_disk_full(self, disk_full: bool, reserve_bytes: int = 0) -> None:
        """Sets whether this node has too little disk space to accept records, and how much it then
        still takes of small partitions and dead letters."""
        self.host.set_disk_full(disk_full, reserve_bytes)

    async def hand_over_leaderships(self, *, within_s: float) -> int:
        """Transfers this node's leaderships to others for up to `within_s`. Returns the number of
        transfers requested."""
        return await hand_over_leaderships(self.host, self.catalog, within_s=within_s)

    # --- nodes -----------------------------------------------------------------------------------

    @property
    def peers(self) -> list[int]:
        """The ids of the other known nodes."""
        return self.host.peers.nodes

    def is_alive(self, node_id: int) -> bool:
        """Returns whether the node has been heard from recently. This node is always alive."""
        return self.host.node_alive(node_id)

    def may_be_original(self, member: Member) -> bool:
        """Returns whether the row may have the addresses of the cluster that this one was copied
        from. That is so under a label, until the node has been heard at the row's peer address."""
        if not self.label:
            return False
        if member.node_id == self.node_id:
            return member.peer_endpoint != self.me.peer_endpoint
        return not self.admission.has_admitted_at(member.node_id, member.peer_endpoint)

    def advertised(self, member: Member) -> str:
        """Returns the address to which clients may be sent, or "" if it `may_be_original`. They
        would not notice that cluster, which has the same id, users and certificates."""
        if not self.may_be_original(member):
            return member.advertised
        return self.me.advertised if member.node_id == self.node_id else ""

    def watch_absences(self, absent: Callable[[], None]) -> None:
        """Calls `absent` when a node goes down, or is added before it has been heard."""
        self.host.peers.watch_absences(absent)

    def has_room(self, node_id: int) -> bool:
        """Returns whether the node is alive and its disk is not full."""
        return self.host.peers.has_room(node_id)

    def trouble(self, node_id: int) -> PeerError | None:
        """Returns why this node cannot send to another, even if it still receives from it."""
        return self.host.transport.trouble(node_id)

    def has_withdrawn(self, node_id: int) -> bool:
        """Returns whether another node refuses this one because its disk hangs."""
        trouble = self.trouble(node_id)
        return trouble is not None and trouble.message == DISK_HANGS

    def occupant(self, node_id: int) -> pb.Occupant | None:
        """Returns the empty or foreign node that answers at a member's address, if any."""
        return self._claims.occupant(node_id)

    @property
    def lists_no_peers(self) -> bool:
        """Whether the settings name no other node although the cluster has some. With an empty
        disk, this node would then find its cluster only if a member claims it in time."""
        return len(self._bootstrap.initial_peers) == 1 < len(self.catalog.machines())

    def replicas_at_work(self, group: Group) -> int:
        """Counts the voters that are in sync in a group that this node leads."""
        return len(group.configuration.voters) - len(self.out_of_sync(group))

    def is_replica_alive(self, group: Group, replica_id: int) -> bool:
        """Returns whether the replica's node is alive and still has it. A replica on a lost disk
        remains a voter until its successor has caught up, and never lags in an idle group."""
        row = self.catalog.group(group.group_id)
        replica = row.replica(replica_id) if row else None
        is_gone = replica is not None and self.catalog.is_gone(replica.node_id, replica.incarnation)
        return not is_gone and self.is_alive(self.node_of(replica_id))

    def out_of_sync(self, group: Group) -> list[int]:
        """Returns the nodes of the voters that are lost, unreachable or persistently lagging."""
        return [
            node_id
            for voter in group.configuration.voters
            for node_id in (self.node_of(voter),)
            if not self.is_replica_alive(group, voter)
            or self.trouble(node_id) is not None
            or group.has_stayed_behind(voter)
        ]

    def takes_records(self, group: Group) -> bool:
        """Returns whether a group led here has a quorum without the voters whose disks are full.

        Those voters will soon accept only small entries. A large entry would then block everything
        behind it forever, including the trim that frees space.
        """
        peers = self.host.peers
        return not (peers.full and peers.need_full_disk(group.configuration.voters))

    def load_of(self, node_id: int) -> Load:
        """Returns the latest known load of a node, which may be this one."""
        return self.load.current if node_id == self.node_id else self.host.peers.load_of(node_id)

    def has_full_disk(self, group: Group) -> bool:
        """Returns whether any voter of the group is on a node whose disk is full."""
        peers = self.host.peers
        return any(peers.node_of(voter) in peers.full for voter in group.configuration.voters)

    def reserve_bytes(self, group: Group) -> int:
        """Returns how much a group led here can still store, although it depends on a full disk."""
        return self.host.peers.reserve_bytes(group.configuration.voters)

    def keeps_up(self, group: Group) -> bool:
        """Returns whether the group has a leader, and the local replica has accepted everything
        sent to it, can store it and needs no checkpoint."""
        has_all = group.refused_index <= group.last_index and group.core.install is None
        return has_all and not self.disk.is_overdue and self.leader_of(group.group_id) is not None

    def silence_ms(self, node_id: int) -> int:
        """Returns how long the node has been silent, or 0 for this node and unknown ones."""
        return self.host.peers.silent_ticks(node_id) * self.host.options.tick_ms

    @property
    def silence_ms_max(self) -> int:
        """The silence after which a node no longer counts as alive."""
        return self.host.options.peer_silence_ticks * self.host.options.tick_ms

    @property
    def dead_after_ms(self) -> int:
        """The silence after which a node may be removed."""
        return self.host.options.dead_after_ms

    @property
    def running_clock(self) -> RunningClock:
        """A clock whose monotonic time excludes pauses of this process."""
        return self.host.running_clock

    def request_flush(self) -> None:
        """Makes the engine's writes durable soon, without waiting for that."""
        self.host.request_flush()

    def clock_ahead_ms(self) -> int:
        """Returns this node's wall clock minus the median of all nodes' clocks."""
        return self.host.peers.clock_ahead_ms(self.node_id)

    def clock_skew_ms(self, node_id: int) -> int:
        """Returns another node's wall clock minus the median, as of its last heartbeat."""
        return self.host.peers.clock_ahead_ms(node_id)

    def lost_with(self, node_id: int, alive: Collection[int]) -> tuple[int, str]:
        """Returns how many groups would have no majority on the `alive` machines without this one,
        and a description for the operator of what removing it would do to them."""
        live: frozenset[int] = frozenset()
        for machine_id in set(alive) - {node_id}:
            workers = [worker.node_id for worker in self.catalog.workers_of(machine_id)]
            live = live.union(filter(self.is_alive, workers) if len(workers) > 1 else workers)
        lost = lost_with(
            self.catalog,
            node_id,
            live,
            is_led=lambda group_id: self.leader_of(group_id) is not None,
        )
        return len(lost), loss_of(self.catalog, lost, node_id, live)

    # --- calls between nodes ---------------------------------------------------------------------

    async def greet(self, endpoint: str, *, timeout_s: float) -> c.Announcement:
        """Returns the node at `endpoint`. Raises PeerError if none answers, and ValueError if it
        belongs to another cluster."""
        request = pb.GreetRequest(cluster_id=self.catalog.cluster_id)
        greeting = await self.calls.ask(0, GREET, request, timeout_s=timeout_s, endpoint=endpoint)
        if not greeting.HasField("member"):
            raise ValueError("a node of another cluster")
        return announced(greeting.member)

    async def _register(self, command: c.CatalogCommand) -> c.CatalogReply:
        """Forwards the registration of a joining node to the controller."""
        if not isinstance(command, c.RegisterMember):
            raise PeerError("BAD_REQUEST", f"{type(command).__name__} is not for unknown peers")
        if refused := refuse_worker(self.catalog, command.member):
            return refused
        if self.controller.is_too_old and not self.catalog.is_current(
            command.member.node_id, command.member.incarnation
        ):
            raise PeerError("BUSY", "the catalog is not ready for new members")
        try:
            return await self.controller.propose(command)
        except ControllerUnavailable as error:
            raise PeerError("NO_LEADER", str(error)) from error

    # --- replicas --------------------------------------------------------------------------------

    def create_replica(
        self,
        *,
        group_id: int,
        replica_id: int,
        log: LogStore,
        snapshots: SnapshotStore,
        machine: Machine,
        founding: Collection[int],
    ) -> Group:
        """Opens or creates this node's replica of a partition.

        `founding` lists the group's initial replicas. Raises StorageError or an error in
        OF_ONE_GROUP.
        """
        return self.host.create_replica(
            group_id=group_id,
            replica_id=replica_id,
            log=log,
            snapshots=snapshots,
            machine=machine,
            founding=Configuration.of(founding) if replica_id in founding else None,
            options=self._options.raft,
        )

    def remove_replica(self, group_id: int, batch: WriteBatch) -> None:
        """Stops the replica and adds the deletion of its data to `batch`. Call it only between
        turns."""
        self.host.remove_replica(group_id, batch)
        if self.catalog.group(group_id) is None:
            self.host.peers.group_gone(group_id)  # peers may have sent to it until now

    async def repair(self, group: Group, error: StorageError) -> bool:
        """Tries to repair corrupt data from another replica. Returns whether it is now readable."""
        return await self.host.repair(group, error.index if isinstance(error, CorruptEntry) else 0)

    async def repair_pages(self, group: Group, begin: bytes, end: bytes) -> bool:
        """Does the same for the entries and rows among the pages with begin <= name < end."""
        return await self.host.repair_pages(group, begin, end)

    async def checkpoint(self, group: Group, freezing: Callable[[], None]) -> None:
        """Stores the replica's present state. See Checkpointer.checkpoint."""
        await self.host.checkpointer.checkpoint(group, freezing)

    async def groups_without_room(self) -> list[int]:
        """Waits for followers that this node's disk has held back since the last call."""
        return await self.host.groups_without_room()

    def renew_checkpoint(self, group: Group) -> None:
        """Starts to rewrite a damaged checkpoint from memory."""
        self.host.checkpointer.renew(group)

    def groups(self) -> list[Group]:
        """Returns all local replicas, including the controller's."""
        return list(self.host.groups.values())

    def node_of(self, replica_id: int) -> int:
        """Returns the node id of a replica, or 0 if it is unknown."""
        return self.host.peers.node_of(replica_id)

    # --- Receiver --------------------------------------------------------------------------------

    async def admit(self, peer: Peer, source: str, method: str) -> None:
        if self.disk.withdrawal.is_active:
            raise PeerError("UNREACHABLE", DISK_HANGS)
        await self.admission.admit(peer, source, method)

    def refused(self, error: PeerError) -> None:
        assert self._founding.membership is not None, "only members open streams"
        if error.code == RESTORED_NODE:
            self._runs.refused(error.message)
        else:
            self._duplicates.refused(self._founding.membership, error.message)

    def receive(self, peer: Peer, envelope: Envelope) -> None:
        if self._directory.known.get(peer.node_id) != peer.endpoint:
            self._directory.meet(peer)
        self.host.receive(peer, envelope)

    def peer_connected(self, node_id: int) -> None:
        self.host.peer_connected(node_id)

    def peer_lost(self, node_id: int) -> None:
        self.host.peer_lost(node_id)
        self._claims.peer_lost()

    async def call(self, node_id: int, method: str, request: bytes) -> bytes:
        if method == REGISTER.name:
            check_registrant(node_id, request)
        return await self.calls.answer(method, request)

    def catch_up(self, request: CatchUpRequest) -> AsyncIterator[CatchUpChunk]:
        return self.host.catch_up(request)
