"""Wires the services of a node together behind the broker API. Both the server and the simulator
use this part of the composition root."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.api.access.admission import Admission
from node.api.access.schedule_rights import admit_occurrences
from node.api.admin.connections.calls import ConnectionApi
from node.api.admin.connections.holdings import Holdings
from node.api.admin.connections.local import LocalConnections
from node.api.admin.connections.service import AdminConnections
from node.api.admin.limits import LIMITS
from node.api.admin.service import AdminService
from node.api.auth.audit import AuditLog
from node.api.auth.authenticator import Authenticator
from node.api.auth.logins import LoginStore
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.options import SecurityOptions
from node.api.auth.service import SecurityAdmin
from node.api.auth.shared_limits import SharedLimits
from node.api.backup.calls import BackupApi
from node.api.backup.exporter import BackupExporter
from node.api.backup.importer import BackupImporter
from node.api.broker import BrokerApi
from node.api.destinations.calls import DestinationApi
from node.api.exchanges.calls import RoutingApi
from node.api.queues.calls import QueueApi
from node.api.queues.consuming import ConsumingApi
from node.api.redis_streams.entries import StreamEntriesApi
from node.api.schedules import ScheduleApi
from node.api.topics.groups import GroupApi
from node.api.topics.log_reading import LogReadingApi
from node.api.topics.log_writing import LogWritingApi
from node.api.topics.publishing import PublisherApi
from node.base.config import default_of
from node.base.counters import NodeCounters
from node.base.rpc import methods as own
from node.base.rpc.call import Deadline, Handler
from node.base.rpc.peer_channel import NodeChannels, SharedChannels
from node.base.work.runners import InputTurns
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.kafka_groups.coordinator import GroupCoordinator
from node.delivery.redis_groups.service import GroupService
from node.delivery.service import ConsumeService
from node.log.produce.links import Links
from node.log.produce.producers import ProducerService
from node.log.produce.publisher import Publisher
from node.log.produce.service import ProduceLimits, ProduceService
from node.log.produce.unary import UnaryProduce
from node.log.read.fetch import FetchService
from node.log.read.newest import NewestRecords
from node.log.read.offsets import Offsets
from node.log.read.service import ReadService
from node.log.read.session import ReadContext
from node.log.redis_streams.leader import EntryLeader
from node.log.redis_streams.service import EntryService
from node.messaging.queues.following.readers import TopicReaders
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.replicated.queue import ReplicatedServices
from node.messaging.queues.replicated.views import QueueViews
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.transient.inspection import TransientInspector
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.barrier import TopologyBarrier
from node.messaging.routing.service import RoutingCore
from node.messaging.schedules.rounds import RoundRunner
from node.messaging.schedules.service import ScheduleService
from node.messaging.schedules.timer import ScheduleTimer
from node.messaging.transactions.service import TransactionService
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.grpc.handlers import ClientOf, grpc_handlers, unlisted_client
from node.protocols.grpc.origins import OriginOf, direct_origin
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import ObjectStore
from node.store.metadata.objects.endpoints import advertise
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.storage.disk_watch import DiskRoom
from node.store.storage.spill_files import SpillFiles
from quorumq.channel import Method


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    produce: ProduceLimits = field(default_factory=ProduceLimits)
    queue_bytes_max: int = default_of("uncommitted_bytes_max")  # of each partition
    read_streams_max: int = default_of("read_streams_max")
    read_inflight_bytes_max: int = default_of("read_inflight_bytes_max")
    limits: Mapping[str, int] = field(default_factory=dict)  # this node's own, by name
    security: SecurityOptions = field(default_factory=SecurityOptions)
    protocol_endpoints: Mapping[str, str] = field(default_factory=dict)  # `host:port` by protocol
    records_history: bool = True


class Services:
    """Owns the services of one node. `api` serves clients, and `channels` lead to other nodes."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        *,
        channels: NodeChannels,
        disk: DiskRoom,
        spill_files: SpillFiles,
        counters: NodeCounters,
        options: ServiceOptions,
    ) -> None:
        self.draining = asyncio.Event()
        self.connections = ConnectionRegistry()
        self._tasks = TaskGroup("services", on_failure=cluster.task_failed)
        self._links = Links(channels=channels, tasks=self._tasks)
        self._channels = SharedChannels(channels)  # of readers and consumers
        self._producing = ProduceService(
            router=router,
            links=self._links,
            engine=cluster.platform.engine,
            disk=disk,
            counters=counters,
            random=cluster.platform.random,
            limits=options.produce,
            queue_bytes_max=options.queue_bytes_max,
        )
        self._publisher = self._new_publisher(cluster, router, options)
        self._offsets = Offsets(router)
        wall_ms = cluster.time.now_ms
        self._reading = ReadService(
            ReadContext(router, self._offsets, self._channels, self.draining, counters, wall_ms),
            streams_max=options.read_streams_max,
            bytes_max=options.read_inflight_bytes_max,
        )
        access = CatalogAccess(cluster.controller, router.catalog)
        self._consuming = ConsumeService(
            router=router,
            access=access,
            channels=self._channels,
            draining=self.draining,
            platform=cluster.platform,
            wall_ms=wall_ms,
            counters=counters,
            tasks=self._tasks,
            reading=self._reading,
            disk=disk,
        )
        self._importer = BackupImporter(cluster, router, access, disk)
        self._audit = AuditLog(options.security.audit_file, cluster.me.parent_id or cluster.node_id)
        self._objects = ObjectStore(router, access, cluster.platform.random)
        self._tasks.start(
            advertise(self._objects, cluster.node_id, options.protocol_endpoints), name="endpoints"
        )
        admin = self._admin(cluster, router, access, disk, counters, options)
        self._connect_queues(cluster, router, counters, admin, spill_files)
        self._transactions = self._new_transactions(cluster, router, admin, counters)
        self._exporter = BackupExporter(cluster, router, access, self._transactions, self._tasks)
        leader = EntryLeader(router, self._producing, cluster.platform.engine, disk, counters)
        self._entries = EntryService(router, leader, cluster.platform.random, self._tasks)
        self.api = self._api(cluster, router, access, disk, counters, admin, options.security)

    def _connect_queues(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        counters: NodeCounters,
        admin: AdminService,
        spill_files: SpillFiles,
    ) -> None:
        """Builds named queues and exchanges, which dead-lettering joins into a cycle."""
        tasks = self._tasks
        barrier = TopologyBarrier(cluster, tasks)
        self._transient = transient = TransientQueues(
            cluster,
            router,
            self._objects,
            counters,
            tasks,
            spread=barrier.spread,
            spill_files=spill_files,
        )
        self._refused_copies = refused = RefusedCopies(cluster, router.catalog, counters)
        self._routing = RoutingCore(
            cluster,
            router,
            publisher=self._publisher,
            transient=transient,
            barrier=barrier,
            refused=refused,
            counters=counters,
            budget=self._consuming.dispatchers.budget,
            tasks=tasks,
        )
        declarations = QueueDeclarations(self._objects, admin.topics, admin.subscriptions)
        dead_letters = DeadLetterRouter(
            router,
            self._consuming.dead_letters.store,
            self._routing,
            names_of=declarations.directory.names_of,
            tasks=tasks,
            wall_ms=cluster.time.now_ms,
            counters=counters,
            window=self._publisher.window,
        )
        transient.dead_letters = self._consuming.dead_letters.exchanges = dead_letters
        views = QueueViews(router, self._consuming.dispatchers, declarations, dead_letters, tasks)
        self._producing.gate = self._consuming.dead_letters.store.gate = views.admit
        sources, unbound = self._consuming.sources, self._routing.topology.delete_queue
        replicated = ReplicatedServices(
            router, declarations, views, sources, barrier.spread, unbound
        )
        inspector = TransientInspector(cluster, router, transient)
        self._queues = NamedQueues(router.catalog, replicated, transient, inspector, refused)

    def _new_transactions(
        self, cluster: Cluster, router: PartitionRouter, admin: AdminService, counters: NodeCounters
    ) -> TransactionService:
        return TransactionService(
            cluster,
            router,
            plan_topic=admin.topics.create_command,
            produce=self._producing,
            positions=self._consuming.positions,
            copies=self._routing.copies,
            prepared=self._transient.prepared,
            refused=self._refused_copies,
            counters=counters,
            tasks=self._tasks,
        )

    def _new_publisher(
        self, cluster: Cluster, router: PartitionRouter, options: ServiceOptions
    ) -> Publisher:
        return Publisher(
            router=router,
            produce=self._producing,
            producer_ids=ProducerIds(cluster),
            random=cluster.platform.random,
            tasks=self._tasks,
            bytes_max=options.produce.node_bytes_max,
            partition_bytes_max=options.queue_bytes_max,
        )

    def _api(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        disk: DiskRoom,
        counters: NodeCounters,
        admin: AdminService,
        options: SecurityOptions,
    ) -> BrokerApi:
        wall_ms = cluster.time.now_ms
        admission, logins = self._access_control(cluster, access, counters, options)
        usage = NamespaceUsage(cluster, router)
        self._tasks.start(usage.run(), name="namespace usage")
        fetching = FetchService(router, self._offsets, self._reading)
        coordinator = GroupCoordinator(cluster, router, access, self._objects, self._tasks)
        return BrokerApi(
            produce=self._producing,
            unary=UnaryProduce(
                router=router,
                service=self._producing,
                publisher=self._publisher,
                random=cluster.platform.random,
                counters=counters,
            ),
            producers=ProducerService(cluster, router, counters),
            read=self._reading,
            consume=self._consuming,
            admin=admin,
            security=SecurityAdmin(router, access, usage),
            backup=BackupApi(self._exporter, self._importer, self._transactions.holds, admission),
            publisher=PublisherApi(self._publisher, admission, usage),
            log_writing=LogWritingApi(
                service=self._producing,
                producer_ids=ProducerIds(cluster),
                router=router,
                admission=admission,
                usage=usage,
                counters=counters,
            ),
            log_reading=LogReadingApi(fetching, NewestRecords(router), router, admission),
            queues=(queues := QueueApi(self._queues, admission)),
            routing=RoutingApi(self._routing, queues, admission, usage, disk),
            consuming=ConsumingApi(admission),
            destinations=self._destinations(cluster, router, admin, admission),
            groups=GroupApi(coordinator, admission),
            stream_entries=StreamEntriesApi(self._entries, router, admission, usage),
            stream_groups=self._stream_groups,
            transactions=self._transactions,
            schedules=self._schedules(cluster, router, access, admission, usage, counters),
            connections=ConnectionApi(self._connections(cluster, router, admin), admission),
            admission=admission,
            logins=logins,
            usage=usage,
            wall_ms=wall_ms,
        )

    def _destinations(
        self, cluster: Cluster, router: PartitionRouter, admin: AdminService, admission: Admission
    ) -> DestinationApi:
        return DestinationApi(
            self._queues,
            self._routing,
            router,
            admin,
            TopicReaders(self._reading, router.catalog, cluster.time.now_ms, self._tasks),
            admission,
            dead_letters=self._consuming.dead_letters.exchanges,
            on_change=cluster.on_change,
        )

    def _schedules(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        admission: Admission,
        usage: NamespaceUsage,
        counters: NodeCounters,
    ) -> ScheduleApi:
        wall_ms, admit = cluster.time.now_ms, partial(admit_occurrences, admission, usage)
        service = ScheduleService(
            router, self._objects, self._transactions, cluster.platform.random, wall_ms
        )
        rounds = RoundRunner(
            service, access, self._transactions, admit=admit, wall_ms=wall_ms, counters=counters
        )
        self._timer = ScheduleTimer(cluster, router, service, rounds, counters, self._tasks)
        return ScheduleApi(service, admission, usage)

    def _access_control(
        self,
        cluster: Cluster,
        access: CatalogAccess,
        counters: NodeCounters,
        options: SecurityOptions,
    ) -> tuple[Admission, LoginStore]:
        wall_ms = cluster.time.now_ms
        authenticator = Authenticator(access, options, wall_ms=wall_ms, tasks=self._tasks)
        admission = Admission(
            access, options, authenticator=authenticator, audit=self._audit, counters=counters
        )
        logins = LoginStore(cluster, authenticator.why_invalid)
        if admission.is_enabled:
            self._start_access_control(cluster, admission, authenticator, logins)
        return admission, logins

    def _start_access_control(
        self,
        cluster: Cluster,
        admission: Admission,
        authenticator: Authenticator,
        logins: LoginStore,
    ) -> None:
        self._tasks.start(logins.review(), name="logins")
        self._tasks.start(admission.review_tickets(), name="revocation")
        limits = SharedLimits(
            cluster, admission.catalog, admission.quotas, authenticator.failed_logins
        )
        self._tasks.start(limits.follow_workers(), name="workers of this node")
        self._tasks.start(limits.report(), name="shared limits")

    def _connections(
        self, cluster: Cluster, router: PartitionRouter, admin: AdminService
    ) -> AdminConnections:
        local = LocalConnections(
            router,
            self.connections,
            Holdings(router, admin.consumers.views, admin.consumers.groups),
            queue_name=QueueDirectory(router.catalog).name_of,
            started_at_ms=cluster.platform.clock.wall_ms(),
            tasks=self._tasks,
        )
        return AdminConnections(cluster, router.catalog, local)

    def _admin(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        disk: DiskRoom,
        counters: NodeCounters,
        options: ServiceOptions,
    ) -> AdminService:
        find_queue, random = self._consuming.dispatchers.queue_leader, cluster.platform.random
        self._stream_groups = GroupService(router, access, find_queue, random, self._tasks)
        admin = AdminService(
            cluster,
            router,
            access,
            offsets=self._offsets,
            find_queue=find_queue,
            owners=self._consuming.owners,
            stream_groups=self._stream_groups,
            disk=disk,
            limits={**LIMITS, **options.limits},
            counters=counters,
            tasks=self._tasks,
        )
        if options.records_history:
            self._tasks.start(admin.history.recorder.run(), name="history")
        return admin

    def handlers(
        self, origin_of: OriginOf = direct_origin, client_of: ClientOf = unlisted_client
    ) -> dict[str, Handler]:
        """Returns the handlers of the public gRPC methods, by path. `origin_of` describes the
        client of a call, and `client_of` finds the record of its connection."""
        return grpc_handlers(self.api, origin_of, client_of)

    def take_turns(self, turns: InputTurns) -> None:
        """Checks costly batches in turn with the other input of the node."""
        self._producing.pace = turns.start

    def peer_handlers(self) -> dict[str, Handler]:
        """What other nodes send on to here, by path."""
        table: list[tuple[Method[Any, Any], Callable[..., Any]]] = [
            (
                own.FORWARDED_PRODUCE,
                lambda requests, call: self._producing.produce_stream(
                    requests, call.write, admit=None
                ),
            ),
            (own.FORWARDED_READ, self._reading.read_forwarded),
            (own.FORWARDED_CONSUME, self._consuming.dispatchers.serve),
        ]
        return {method.path: Handler(method, function) for method, function in table}

    @property
    def inflight_bytes(self) -> int:
        """Produced and not answered."""
        return self._producing.inflight_bytes

    @property
    def held_requests(self) -> int:
        """Batches that wait for a leader, or for room."""
        return self._producing.waiting

    def start_draining(self) -> None:
        """Readers are told to go elsewhere; everything is still served."""
        self.draining.set()

    async def stop(self, *, grace_s: float) -> None:
        """Take nothing in any more, answer what was, for at most `grace_s`, and end."""
        self.draining.set()
        deadline = Deadline(grace_s)
        self._timer.stop()
        await self._transactions.steps.stop(within_s=grace_s)
        await self._transient.stop(within_s=deadline.left_s())
        await self._entries.stop(within_s=deadline.left_s())
        await self._publisher.stop(within_s=deadline.left_s())
        await self._producing.stop(within_s=deadline.left_s())
        await self._links.close()
        self._consuming.dispatchers.close()
        await self._channels.close()
        await self._tasks.cancel_and_wait()
        self._audit.close()
