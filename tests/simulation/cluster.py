"""A whole cluster in one process on virtual time: real brokers on memory engines and the simulated
network. Tests start one through harness.py."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from cluster import features
from cluster.api import (
    Bootstrap,
    Changes,
    ControllerReplaced,
    HostOptions,
    NodeRestored,
    NotAMember,
    Platform,
    RaftOptions,
    begin_run,
)
from cluster.controller import commands as c
from cluster.controller.catalog import Catalog
from cluster.identity import Identity
from cluster.interfaces import Receiver, StorageError, Transport
from node.base.counters import NodeCounters
from node.base.rpc.errors import status_of
from node.base.rpc.peer_channel import PeerChannel, PeerServices
from node.server.broker import Broker, BrokerOptions
from node.server.services import ServiceOptions, Services
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.topic_settings import FEATURE_LEVEL
from node.store.replica.local import LocalReplica
from node.store.salvage.replicas import Replicas
from node.store.storage.folder import FolderIdentity
from node.store.storage.set_aside import CatalogDiverged, SetAsideData
from quorumq.testing.in_process import InProcessChannel, InProcessNetwork, InProcessServer
from tests.simulation.loop import SimClock
from tests.simulation.machines import SimMachine, voter_violation
from tests.simulation.memory_engine import MemoryEngine
from tests.simulation.network import NetworkFaults, SimNetwork, SimTransport
from tests.simulation.remote_store import SimRemoteStore
from tests.simulation.service_network import ServiceNetwork, ServicePort
from tests.simulation.spill_files import SimSpillFiles

FORGETTABLE_BATCHES = 20  # the most that `SimNode.crash` can forget


@dataclass
class SimDisk:
    """node.api.admin.cluster.DiskRoom."""

    free_bytes: int = 6 << 30
    total_bytes: int = 8 << 30
    full: bool = False
    set_aside = SetAsideData(None)
    encryption = None
    full_in_ms = None


class SimNode:
    """One node, or one worker of a node (machines.py), through all its runs and disks."""

    def __init__(self, cluster: SimCluster, node_id: int) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.endpoint = f"node-{node_id}:9500"
        self.listens_elsewhere = ""  # than at the endpoint that it tells the others
        self.client_endpoint = f"node-{node_id}:9400"
        self.engine = cluster.new_engine()
        self.remote = cluster.remote
        self.copies = 0  # how often its files were copied, which changes their fingerprint
        self.clock = SimClock()
        self.busy_s: Callable[[], float] = float  # its CPU time besides the loop's `spend`
        self.incarnation = f"i{node_id}.1"
        self.cluster_id = ""
        self.cluster_label = ""
        self.initial_peers: dict[int, str] = {}  # none: those of the cluster
        self.machine_version_max = (
            features.MACHINE_VERSION
        )  # lower: as a node of older software announces
        self.feature_level_max = FEATURE_LEVEL
        self.parent_id = 0
        self.is_retiring = False
        self.runs = 0
        self.crashed_run = 0  # the last one that ended so
        self.wipes = 0
        self.broker: Broker | None = None
        self.disk: SimDisk
        self.services: Services
        self._server: InProcessServer
        self._transport: SimTransport
        self.starting: asyncio.Task[None] | None = None

    @property
    def is_up(self) -> bool:
        return self.broker is not None

    @property
    def admitted_by(self) -> set[str]:
        """The addresses of the nodes that have treated its latest run as a member."""
        return self._transport.admitted_by

    def start(self) -> None:
        """Begins to run; finds its cluster in the background."""
        assert self.broker is None, f"node {self.node_id} runs already"
        self.runs = run = self.runs + 1
        identity = self._identity()
        begin_run(self.engine, identity)
        self._sync_start()

        def task_failed(name: str, error: BaseException) -> None:
            if self.parent_id and type(error) is NotAMember:
                return  # its machine deletes it
            if isinstance(error, ControllerReplaced | NodeRestored | CatalogDiverged):
                restart = self._restart(run, wipe=isinstance(error, CatalogDiverged))
                self._restarting = asyncio.get_running_loop().create_task(restart)
            elif run != self.crashed_run:  # else: no process is there to fail any more
                self.cluster.task_failed(f"{name} of node {self.node_id}", error)

        def new_transport(receiver: Receiver) -> Transport:
            self._transport = self.cluster.network.attach(
                identity,
                receiver,
                self.listens_elsewhere or self.endpoint,
                on_failure=task_failed,
            )
            return self._transport

        def bind_cluster(cluster_id: str) -> None:
            assert self.cluster_id in ("", cluster_id), f"{self.cluster_id} -> {cluster_id}"
            self.cluster_id = identity.cluster_id = cluster_id

        random = self.cluster.random
        platform = Platform(
            engine=self.engine,
            new_transport=new_transport,
            clock=self.clock,
            busy_s=lambda: asyncio.get_running_loop().spent_s + self.busy_s(),
            random=random,
            failed=lambda error: task_failed("the broker", error),
        )
        bootstrap = Bootstrap(
            me=self._announcement(),
            identity=identity,
            initial_peers=self.initial_peers or self.cluster.initial_peers,
            may_found=True,
            new_cluster_id=lambda: f"c{random.getrandbits(64):016x}",
            bind_cluster=bind_cluster,
        )
        self.broker = self._new_broker(platform, bootstrap)
        self._serve_clients(self.broker)
        self.broker.cluster.disk.withdrawal.watch(partial(self._follow_withdrawal, self.broker))
        if self.parent_id:
            self.broker.cluster.on_change(partial(self._check_voters, self.broker.catalog))

        async def start(broker: Broker) -> None:
            try:
                await broker.start()
            except NotAMember as error:
                platform.failed(error)

        self.starting = asyncio.get_running_loop().create_task(start(self.broker))

    def _follow_withdrawal(self, broker: Broker) -> None:
        """Stands for what node/server/node.py and the gRPC server do."""
        if self.broker is not broker:
            return
        is_withdrawn = broker.cluster.disk.withdrawal.is_active
        self._transport.set_suspended(is_withdrawn)
        self._port.is_suspended = is_withdrawn
        if is_withdrawn:
            self._port.disconnect()
            self._server.cut()
        else:
            self._server.repair()

    def _sync_start(self) -> None:
        self.engine.sync_at_once()

    def _new_broker(self, platform: Platform, bootstrap: Bootstrap) -> Broker:
        options, fingerprint = self.cluster.options, f"{self.incarnation}/{self.copies}"
        if (self.parent_id or self.node_id) in self.cluster.leading_last:
            options = replace(options, host=replace(options.host, leads_last=True))
        return Broker(platform, bootstrap, options, NodeCounters(), self.remote, fingerprint)

    def _identity(self) -> Identity:
        return Identity(
            node_id=self.node_id,
            incarnation=self.incarnation,
            boot_id=f"{self.incarnation}.{self.runs}@{self.listens_elsewhere or self.endpoint}",
            endpoint=self.endpoint,
            label=self.cluster_label,
        )

    def _announcement(self) -> c.Announcement:
        return c.Announcement(
            node_id=self.node_id,
            incarnation=self.incarnation,
            peer_endpoint=self.endpoint,
            advertised=self.client_endpoint,
            machine_version_max=self.machine_version_max,
            feature_level_max=self.feature_level_max,
            zone=f"zone-{self.parent_id or self.node_id}" if self.cluster.has_zones else "",
            parent_id=self.parent_id,
            is_retiring=self.is_retiring,
        )

    def _check_voters(self, catalog: Catalog, changes: Changes) -> None:
        for group in filter(None, map(catalog.group, changes.groups)):
            if violation := voter_violation(catalog, group):
                self.cluster.task_failed("placement", AssertionError(violation))

    def _new_disk(self, _broker: Broker) -> SimDisk:
        return SimDisk()

    def _serve_clients(self, broker: Broker) -> None:
        self.disk = self._new_disk(broker)
        self.spill_files = SimSpillFiles(self.disk)
        options = self.cluster.service_options
        if options.connect_source is ServiceOptions().connect_source:
            options = replace(options, connect_source=_unreachable_source)
        self._port = ServicePort(self.cluster.between_nodes, self.node_id, self.cluster.task_failed)
        self.services = Services(
            broker.cluster,
            broker.router,
            channels=partial(PeerChannel, self._port),
            disk=self.disk,
            spill_files=self.spill_files,
            counters=broker.counters,
            options=options,
            has_remote_store=broker.remote is not None,
        )
        self._server = self.cluster.clients.serve(
            self.client_endpoint, self.services.handlers(), status_of=status_of
        )
        self._port.listen(PeerServices(self.services.peer_handlers(), status_of=status_of))

    async def crash(self, *, wipe: bool = False, forget_synced: int = 0) -> None:
        """The process dies, and what was not synced may go with it; `wipe`: the disk as well.
        `forget_synced`: see MemoryEngine."""
        broker, self.broker = self.broker, None
        assert broker is not None, f"node {self.node_id} is down already"
        self.crashed_run = self.runs
        self._transport.crash()
        self._server.cut()
        self._port.cut()
        self.engine = self.engine.crash(self.cluster.random, forget_synced=forget_synced)
        await self._end(broker)
        if wipe:
            self.wipes += 1
            self.engine = self.cluster.new_engine()
            self.incarnation = f"i{self.node_id}.{self.wipes + 1}"
            self.cluster_id = ""

    async def salvage(self) -> list[str]:
        """Treats the disk of this stopped node as damaged, and returns the findings."""
        identity = FolderIdentity(self.node_id, self.incarnation, self.cluster_id)
        replicas = Replicas(self.engine, identity)
        replicas.repair()
        self.copies += 1
        await self.engine.sync()
        return replicas.findings

    async def _restart(self, run: int, *, wipe: bool) -> None:
        if self.is_up and self.runs == run:
            await self.crash(wipe=wipe)
            if self.runs == run:
                self.start()

    async def stop(self) -> None:
        """Gracefully: hands its leaderships over."""
        broker, self.broker = self.broker, None
        assert broker is not None, f"node {self.node_id} is down already"
        await self._end_start()
        self.services.start_draining()
        broker.cluster.start_draining()
        await broker.hand_over_leaderships(within_s=5.0)
        await self.services.stop(grace_s=1.0)
        await self._server.stop()
        await self._port.close()
        await broker.stop(grace_s=0.0)
        await self._transport.close()

    async def _end_start(self) -> None:
        """It may still look for its cluster."""
        assert self.starting is not None
        self.starting.cancel()
        await asyncio.wait([self.starting])

    async def _end(self, broker: Broker) -> None:
        await self._end_start()
        with suppress(StorageError):  # A process that has crashed would not read its catalog.
            await self.services.stop(grace_s=0.0)
        await self._server.stop()
        await self._port.close()
        await broker.stop(grace_s=0.0)
        await self._transport.close()


class SimCluster:
    """`options` differ from a real node's only in small checkpoints, so that short scenarios see
    compaction and catch-up."""

    node_type = SimNode

    def __init__(
        self,
        random: Random,
        *,
        nodes: int = 3,
        workers: int = 1,
        has_zones: bool = False,
        leading_last: Collection[int] = (),
        faults: NetworkFaults | None = None,
        checkpoint_entries_max: int = 50,
        sync_delay_s: Callable[[], float] | None = None,
        remote_store: bool | SimRemoteStore = False,
        remote_grace_ms: int | None = 0,
    ) -> None:
        self.random = random
        if remote_store is True:
            remote_store = SimRemoteStore(Random(random.random()))
        self.remote = remote_store or None
        self.clock = SimClock()
        self.network = SimNetwork(random, faults)
        self.clients = InProcessNetwork(lambda _endpoint: random.uniform(0.0001, 0.001))
        self.between_nodes = ServiceNetwork(self.network)
        # Recording would add traffic to the scenarios that count messages or writes.
        self.service_options = ServiceOptions(records_history=False)
        self.options = BrokerOptions(
            raft=RaftOptions(),
            remote_grace_ms=remote_grace_ms,
            host=HostOptions(checkpoint_entries_max=checkpoint_entries_max),
        )
        self._sync_delay_s = sync_delay_s or (lambda: random.uniform(0.0001, 0.002))
        self.failures: list[tuple[str, BaseException]] = []
        self.initial_peers = {n: f"node-{n}:9500" for n in range(1, nodes + 1)}
        self.nodes = {n: self.node_type(self, n) for n in self.initial_peers}
        self.has_zones = has_zones  # Each node is then in a zone of its own, such as zone-1.
        self.leading_last = leading_last  # the nodes that start with the setting leads_last
        self.workers = workers  # of each node at the start
        self.machines: dict[int, SimMachine] = {}

    def client_endpoint(self, node_id: int) -> str:
        """Also answers for a worker that has been deleted."""
        node = self.nodes.get(node_id)
        return f"node-{node_id}:9400" if node is None else node.client_endpoint

    def are_workers_settled(self) -> bool:
        return all(machine.is_settled for machine in self.machines.values())

    def set_raft_options(self, raft: RaftOptions) -> None:
        """Before `start`."""
        self.options = replace(self.options, raft=raft)

    def new_engine(self) -> MemoryEngine:
        return MemoryEngine(sync_delay_s=self._sync_delay_s, remember_synced=FORGETTABLE_BATCHES)

    def task_failed(self, name: str, error: BaseException) -> None:
        self.failures.append((name, error))

    def brokers(self) -> list[Broker]:
        return [node.broker for node in self.nodes.values() if node.broker is not None]

    async def start(self) -> None:
        for node in self.nodes.values():
            await asyncio.sleep(self.random.uniform(0.0, 0.1))  # their ticks never fall together
            node.start()
        await self.until(
            lambda: all(
                len(b.controller.catalog.members()) == len(self.nodes) for b in self.brokers()
            ),
            "a founded cluster",
        )
        self.machines = {n: SimMachine(self, node) for n, node in self.nodes.items()}
        if self.workers > 1:
            for machine in self.machines.values():
                machine.start(self.workers)
            await self.until(
                lambda: all(
                    len(b.catalog.members()) == self.workers * len(self.machines)
                    and all(b.cluster.is_alive(m.node_id) for m in b.catalog.members())
                    for b in self.brokers()
                ),
                "all workers",
            )
        # Ids 1 to 1000 are given out: scenarios take those of their producers from them.
        await self.brokers()[0].controller.propose(t.AllocateProducerIds(count=1_000))

    async def close(self) -> None:
        """End it, and raise what nobody expected to fail."""
        for machine in self.machines.values():
            await machine.end_supervision()
        for node in self.nodes.values():
            if node.is_up:
                await node.crash()
        for name, error in self.failures:
            raise AssertionError(f"{name} failed") from error

    async def until(
        self, condition: Callable[[], object], what: str, *, within_s: float = 60.0
    ) -> None:
        """Virtual time passes until the condition holds."""
        deadline = asyncio.get_running_loop().time() + within_s
        while not condition():
            assert not self.failures, f"waiting for {what}: {self.failures}"
            assert asyncio.get_running_loop().time() < deadline, f"no {what} in {within_s} s"
            await asyncio.sleep(0.01)

    async def create_topic(self, name: str, *, partitions: int, replication_factor: int = 3) -> str:
        """The topic's id."""
        broker = self.brokers()[0]
        nodes = [member.node_id for member in broker.controller.catalog.machines()]
        assignment = [
            nodes[(partition + copy) % len(nodes)]
            for partition in range(partitions)
            for copy in range(replication_factor)
        ]
        reply = await broker.controller.propose(
            t.CreateTopic(
                name=name,
                partitions=partitions,
                replication_factor=replication_factor,
                settings=b"",
                assignment=tuple(assignment),
            )
        )
        assert isinstance(reply, t.TopicCreated), f"{reply}"
        return reply.topic_id

    def leader(self, group_id: int) -> LocalReplica | None:
        """The replica that leads and is ready, in the newest term if two believe to."""
        leaders = [
            local
            for broker in self.brokers()
            if (local := _replica(broker, group_id, of_leader=True)) and local.group.is_leader
        ]
        return max(leaders, key=lambda local: local.group.term, default=None)

    def replicas(self, group_id: int) -> list[LocalReplica]:
        found = [_replica(broker, group_id) for broker in self.brokers()]
        return [local for local in found if local is not None]


def _unreachable_source(endpoint: str, _config: object, _secrets: object) -> InProcessChannel:
    """Replaces the default connector of mirrors, which would open a real socket."""
    return InProcessChannel(InProcessNetwork(lambda _endpoint: 0.001), endpoint)


def _replica(broker: Broker, group_id: int, *, of_leader: bool = False) -> LocalReplica | None:
    """Loads an instance of a shared group, with `of_leader` only where that group is led."""
    led = broker.router.led_here(group_id) if of_leader else broker.router.local(group_id)
    return led or broker.replicas.get(group_id)
