"""Wires the services of a node together behind the broker API. Both the server and the simulator
use this part of the composition root.

Each service receives its collaborators in its constructor, so it depends only on those that are
built before it. The exception is dead-lettering; see `_build_dead_letters`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from pathlib import Path

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.api.access.admission import Admission
from node.api.access.callers import CallerApi
from node.api.access.dead_letter_rights import (
    admit_redrive,
    admit_share_letters,
    admit_share_target,
)
from node.api.access.schedule_rights import admit_occurrences
from node.api.admin.calls import AdminApi
from node.api.admin.connections.calls import ConnectionApi
from node.api.admin.connections.holdings import Holdings
from node.api.admin.connections.local import LocalConnections
from node.api.admin.connections.service import AdminConnections
from node.api.admin.limits import LIMITS
from node.api.admin.mqtt.calls import MqttAdminApi
from node.api.admin.mqtt.sessions import SessionAdmin
from node.api.admin.security import SecurityApi
from node.api.admin.service import AdminService
from node.api.admin.shared_addresses import SharedAddresses
from node.api.auth.audit import AuditLog
from node.api.auth.authenticator import Authenticator
from node.api.auth.logins import LoginStore
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.options import SecurityOptions
from node.api.auth.service import SecurityAdmin
from node.api.auth.shared_limits import SharedLimits
from node.api.auth.source_recorder import SourceRecorder
from node.api.backup import BackupApi
from node.api.broker import BrokerApi
from node.api.channels import ChannelApi
from node.api.consent.descriptions import Descriptions
from node.api.consent.gate import Gate
from node.api.context import RequestContext
from node.api.destinations.calls import DestinationApi
from node.api.exchanges.calls import RoutingApi
from node.api.mirrors.calls import MirrorApi
from node.api.mqtt.access import admit_will
from node.api.mqtt.client import MqttApi
from node.api.mqtt.parts import MqttParts, SubscriptionLimits
from node.api.mqtt.system_topics import SystemTopics
from node.api.policies import PolicyApi
from node.api.provisioning.calls import ProvisioningApi
from node.api.queues.ack_timeouts import AckTimeouts
from node.api.queues.calls import QueueApi
from node.api.queues.consuming import ConsumingApi
from node.api.redis_streams.entries import StreamEntriesApi
from node.api.redis_streams.groups import StreamGroupApi
from node.api.redis_streams.keys import StreamRenamingApi
from node.api.schedules import ScheduleApi
from node.api.topics.group_configs import GroupConfigApi
from node.api.topics.groups import GroupApi
from node.api.topics.log_reading import LogReadingApi
from node.api.topics.log_writing import LogWritingApi
from node.api.topics.publishing import PublishApi
from node.api.topics.share_groups import ShareGroupApi
from node.api.transactions.calls import TransactionApi
from node.api.transactions.missing_queues import MissingQueues
from node.api.virtual_hosts import VirtualHostApi
from node.base.config import default_of
from node.base.counters import NodeCounters
from node.base.node_warnings import NodeWarnings
from node.base.rpc import methods as own
from node.base.rpc.call import Deadline, Handler
from node.base.rpc.errors import RequestRefused
from node.base.rpc.feed_methods import FORWARDED_FOLLOW
from node.base.rpc.peer_channel import NodeChannels, SharedChannels
from node.base.shares import UserShares
from node.base.work.steps import completed
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.dead_letters.memory import MemoryLetters
from node.delivery.dead_letters.mover import DeadLetterMover
from node.delivery.dead_letters.partition_copies import PartitionCopies
from node.delivery.dead_letters.storing import LetterStore
from node.delivery.kafka_groups.config_changes import GroupConfigChanges
from node.delivery.kafka_groups.coordinator import GroupCoordinator
from node.delivery.kafka_groups.share_offsets import ShareOffsets
from node.delivery.kafka_groups.share_queues import ShareQueues, ShareTopics
from node.delivery.redis_groups.service import RedisGroupService
from node.delivery.service import ConsumeService
from node.log.closing import TopicClosing
from node.log.events.diverged_replicas import DivergedReplicas
from node.log.events.service import EventLog
from node.log.placement.tiering import TieringChecks
from node.log.produce.disk_admission import DiskAdmission
from node.log.produce.fan_out_window import FanOutWindow
from node.log.produce.flow_control import FlowControl
from node.log.produce.links import Links
from node.log.produce.overflow import AppendGate
from node.log.produce.parked import ParkedAppends
from node.log.produce.producers import ProducerService
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.send_context import Pace, SendContext
from node.log.produce.service import ProduceLimits, ProduceService
from node.log.produce.unary import UnaryProduce
from node.log.read.fetch import FetchService
from node.log.read.newest import NewestRecords
from node.log.read.offsets import Offsets
from node.log.read.service import ReadService
from node.log.read.session import ReadContext
from node.log.redis_streams.leader import RedisStreamLeader
from node.log.redis_streams.renaming import StreamRenaming
from node.log.redis_streams.service import RedisStreamService
from node.messaging.backup.exporter import BackupExporter
from node.messaging.backup.importer import BackupImporter
from node.messaging.live.counts import SubscriptionCounts
from node.messaging.live.service import LiveFanOut
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.run import SourceDriver
from node.messaging.mirrors.secret_files import SecretFiles
from node.messaging.mirrors.service import MirrorService
from node.messaging.mirrors.standby.link import Connect, connect_grpc
from node.messaging.mqtt.mappings.outbound import OutboundContext, OutboundMappings
from node.messaging.mqtt.mappings.service import MappingService
from node.messaging.mqtt.owners.service import SessionOwners
from node.messaging.mqtt.publisher import MqttPublisher, MqttRouter
from node.messaging.mqtt.retained.service import RetainedMessages
from node.messaging.mqtt.routing.shares import SharedSubscriptions
from node.messaging.mqtt.routing.subscriptions import SessionSubscriptions
from node.messaging.mqtt.sessions.service import PersistentSessions
from node.messaging.mqtt.topic_copies import TopicCopies
from node.messaging.mqtt.wills import publish_will
from node.messaging.policies.arrivals import ArrivalEstimator
from node.messaging.policies.impact import ImpactEstimator
from node.messaging.policies.protected_losses import ProtectedLosses
from node.messaging.policies.service import PolicyService
from node.messaging.policies.sweeper import PolicySweeper
from node.messaging.policies.topic_scans import ProtectedSenders
from node.messaging.queues.counting import QueueCounter
from node.messaging.queues.following.readers import TopicReaders
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.replicated.queue import ReplicatedServices
from node.messaging.queues.replicated.views import QueueViews
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.streams.views import StreamViews
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.queues.transient.inspection import TransientInspector
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.barrier import TopologyBarrier
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.sns.forms import SnsOptions, arn_prefix
from node.messaging.schedules.rounds import RoundRunner
from node.messaging.schedules.service import ScheduleService
from node.messaging.schedules.timer import ScheduleTimer
from node.messaging.transactions.service import TransactionService
from node.protocols.bodies import replacement_of
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.grpc.handlers import grpc_handlers, unlisted_client
from node.protocols.grpc.origins import direct_origin
from node.server.observability.problem_metrics import ProblemCollector
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.endpoints import advertise
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.storage.disk_watch import DiskRoom
from node.store.storage.spill_files import SpillFiles

# A mirror can copy from these brokers. Each has a module of node/protocols/sources/, and a class.
_DRIVERS = {
    "kafka": ("kafka.driver", "KafkaSource"),
    "redis": ("redis.driver", "RedisSource"),
    "amqp": ("drains.amqp", "AmqpSource"),
    "stomp": ("drains.stomp", "StompSource"),
    "openwire": ("drains.openwire", "OpenWireSource"),
    "sqs": ("drains.sqs", "SqsSource"),
}


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    produce: ProduceLimits = field(default_factory=ProduceLimits)
    queue_bytes_max: int = default_of("uncommitted_bytes_max")  # of each partition
    read_streams_max: int = default_of("read_streams_max")
    read_inflight_bytes_max: int = default_of("read_inflight_bytes_max")
    read_ahead_bytes_max: int = default_of("read_ahead_bytes_max")
    limits: Mapping[str, int] = field(default_factory=dict)  # this node's own, by name
    security: SecurityOptions = field(default_factory=SecurityOptions)
    protocol_endpoints: Mapping[str, str] = field(default_factory=dict)  # `host:port` by protocol
    exposure: tuple[str, ...] = ()  # the warnings about unprotected ports
    mqtt: SubscriptionLimits = field(default_factory=SubscriptionLimits)
    sns_arn_prefix: str = arn_prefix(default_of("sqs_region"), default_of("sqs_account"))
    records_history: bool = True
    mirror_secrets_dir: Path | None = None
    redis_databases: tuple[str, ...] = ()
    connect_source: Connect = connect_grpc  # of a mirror of another quorumq cluster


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
        pace: Pace = completed,
        has_remote_store: bool = False,
    ) -> None:
        """`pace` schedules the validation of costly batches."""
        self.draining = asyncio.Event()
        self.connections = ConnectionRegistry()
        self.warnings = NodeWarnings()
        self.warnings.register(cluster.admission.warnings)
        self._cluster = cluster
        self._router = router
        self._disk = disk
        self._counters = counters
        self._options = options
        self._has_remote_store = has_remote_store
        self._random = cluster.platform.random
        self._time = cluster.time
        self._wall_ms = cluster.time.now_ms
        self._tasks = TaskGroup("services", on_failure=cluster.task_failed)
        self._barrier = TopologyBarrier(
            cluster, self._tasks, lambda: self._transient.fetch_announcements()
        )
        self._access = CatalogAccess(
            cluster.controller,
            router.catalog,
            self._tasks,
            is_leased=self._barrier.is_current,
            guards=lambda: (self._protected_losses, self._recorder),
        )
        self._objects = CatalogObjects(self._access, self._random)
        self._events = EventLog(cluster, router, counters, self._tasks)
        diverged = DivergedReplicas(cluster, router.catalog, self._events, disk.set_aside)
        self._tasks.start(diverged.run(), name="diverged replicas")
        self._window = FanOutWindow(lambda group_id: router.leadership(group_id) is not None)
        self._build_access_control()
        self._build_dead_letters()
        self._build_consuming(channels)
        self._build_producing(pace)
        self._build_admin()
        self._build_messaging(spill_files)
        self._build_mqtt()
        self._build_mirrors()
        self.problems = ProblemCollector(self._cluster, self._admin, self.mirrors, self._tasks)
        self.api = self._new_api()
        self.mirrors.drivers |= {
            scheme: partial(_new_driver, self.api, self._options, scheme) for scheme in _DRIVERS
        }

    def _build_mirrors(self) -> None:
        cluster = self._cluster
        router = self._router
        options = self._options
        find_queue = self._consuming.dispatchers.queue_leader
        self._estimator = ImpactEstimator(
            router, self._queues, find_queue, self._consuming.dead_letter_check, self._routing.work
        )
        senders = ProtectedSenders(router.catalog)

        def note_senders() -> None:
            for topic in router.catalog.changed_shared.values():
                senders.note(topic)

        router.watch_catalog(note_senders)
        self._protected_losses: ProtectedLosses = ProtectedLosses(
            router.catalog,
            senders,
            self._estimator,
            self._events,
            self._wall_ms,
            self._barrier.spread,
        )
        self._arrivals = ArrivalEstimator(router.catalog, self._estimator, self._wall_ms)
        self._mirror_context = MirrorContext(
            cluster,
            router,
            self._access,
            self._disk,
            self._tasks,
            self._barrier.spread,
            self._arrivals,
        )
        self.mirrors: MirrorService = MirrorService(
            self._mirror_context,
            self._transactions.inspector,
            self._channels,
            options.connect_source,
        )
        if options.mirror_secrets_dir is not None:
            SecretFiles(self._mirror_context, options.mirror_secrets_dir)

    def _build_dead_letters(self) -> None:
        """A dead letter leaves one queue and is published to others, which is a real cycle. The
        lambdas close it: they refer to services that are built later."""
        router = self._router
        store = LetterStore(router, self._disk, lambda local, append: self._gate(local, append))
        copies = PartitionCopies(
            router,
            store,
            exchanges=lambda: self._routing,
            groups=lambda: self._publisher.groups.requests,
            window=self._window,
        )
        exchanges = DeadLetterRouter(
            copies,
            lambda: self._routing,
            self._counters,
            self._events,
            lambda *names: self._recorder.extend_denies(*names),
        )
        names_of = QueueDirectory(router.catalog).names_of
        self._dead_letters = MemoryLetters(router, exchanges, names_of, self._tasks, self._wall_ms)
        admit = partial(admit_share_letters, self._admission)
        self._mover = DeadLetterMover(
            router, store, exchanges, names_of, self._tasks, self._counters, admit
        )

    async def _open_default_target(self, namespace: str) -> None:
        await self.api.destinations.open_dead_letter_queue(RequestContext(namespace=namespace))

    def _build_consuming(self, channels: NodeChannels) -> None:
        router = self._router
        counters = self._counters
        wall_ms = self._wall_ms
        self._channels = SharedChannels(channels)
        self._offsets = Offsets(router)
        self._reading = ReadService(
            ReadContext(router, self._offsets, self._channels, self.draining, counters, wall_ms),
            streams_max=self._options.read_streams_max,
            bytes_max=self._options.read_inflight_bytes_max,
            ahead_bytes_max=self._options.read_ahead_bytes_max,
        )
        self._consuming = ConsumeService(
            router=router,
            access=self._access,
            channels=self._channels,
            calls=self._cluster.calls,
            draining=self.draining,
            platform=self._cluster.platform,
            wall_ms=wall_ms,
            counters=counters,
            tasks=self._tasks,
            reading=self._reading,
            disk=self._disk,
            dead_letters=self._mover,
            events=self._events,
            admit_redrive=partial(admit_redrive, self._admission),
            replace_body=replacement_of,
        )
        dispatchers = self._consuming.dispatchers
        self._gate: AppendGate = partial(self._dead_letters.admit, dispatchers)
        self._stream_groups = RedisGroupService(
            router,
            self._access,
            dispatchers.queue_leader,
            self._random,
            self._tasks,
            self._consuming.pauses,
        )

    def _build_producing(self, pace: Pace) -> None:
        router = self._router
        engine = self._cluster.platform.engine
        options = self._options
        sending = SendContext(
            router=router,
            links=Links(channels=self._channels, tasks=self._tasks),
            engine=engine,
            disk=self._disk,
            counters=self._counters,
            queue_bytes_max=options.queue_bytes_max,
            gate=self._gate,
            has_room=self._consuming.dispatchers.has_room,
            parked=ParkedAppends(router),
            pace=pace,
            flow=FlowControl(router, self._cluster.load_of, self._counters),
        )
        self._producing = ProduceService(sending, self._random, options.produce)
        self._publisher: BatchingPublisher = BatchingPublisher(
            router=router,
            produce=self._producing,
            producer_ids=ProducerIds(self._cluster),
            random=self._random,
            tasks=self._tasks,
            window=self._window,
            bytes_max=options.produce.node_bytes_max,
            partition_bytes_max=options.queue_bytes_max,
        )
        leader = RedisStreamLeader(self._producing.node, self._access)
        self._entries = RedisStreamService(
            self._cluster,
            router,
            self._access,
            leader,
            self._consuming.dead_letter_check.plan,
            self._events,
            self._random,
            self._tasks,
            self._producing.queues.gate,
        )

    def _build_admin(self) -> None:
        node_id = self._cluster.node_id
        endpoints = self._options.protocol_endpoints
        advertising = advertise(self._objects, node_id, endpoints, self._cluster.label)
        self._tasks.start(advertising, name="endpoints")
        tiering = TieringChecks(self._offsets, has_store=self._has_remote_store)
        self._admin = AdminService(
            self._cluster,
            self._router,
            self._access,
            offsets=self._offsets,
            find_queue=self._consuming.dispatchers.queue_leader,
            owners=self._consuming.owners,
            stream_failures=self._consuming.stream_failures,
            stream_groups=self._stream_groups,
            pauses=self._consuming.pauses,
            disk=self._disk,
            tiering=tiering,
            limits={**LIMITS, **self._options.limits},
            exposure=self._options.exposure,
            warnings=self.warnings,
            counters=self._counters,
            tasks=self._tasks,
        )
        if not self._cluster.me.parent_id:  # The first worker warns for the whole node.
            shared_addresses = SharedAddresses(self._router.catalog, self._admin.topology, node_id)
            self.warnings.register(shared_addresses.warnings)
            self._tasks.start(shared_addresses.log_warnings(), name="shared addresses")
        self.instances = self._admin.statistics.instances
        if self._options.records_history:
            self._tasks.start(self._admin.history.recorder.run(), name="history")

    def _build_messaging(self, spill_files: SpillFiles) -> None:
        """Builds named queues, exchanges and transactions."""
        cluster = self._cluster
        router = self._router
        counters = self._counters
        tasks = self._tasks
        admin = self._admin
        dispatchers = self._consuming.dispatchers
        barrier = self._barrier
        self._transient = transient = TransientQueues(
            cluster,
            router,
            self._objects,
            counters,
            tasks,
            known=self._exclusive_queues,
            spread=barrier.spread,
            spill_files=spill_files,
            events=self._events,
            dead_letters=self._dead_letters,
        )
        refused = RefusedCopies(cluster, counters)
        self._routing: RoutingCore = RoutingCore(
            self._access,
            router,
            publisher=self._publisher,
            transient=transient,
            barrier=barrier,
            refused=refused,
            unroutable=self._events.unroutable,
            counters=counters,
            budget=dispatchers.budget,
            tasks=tasks,
            open_default_target=self._open_default_target,
            sns=SnsOptions(self._options.sns_arn_prefix, self._cluster.platform.clock.wall_ms),
        )
        self._live = LiveFanOut(cluster, self._routing.work, counters, tasks)
        declarations = QueueDeclarations(
            self._objects, admin.topics, admin.subscriptions, self._wall_ms
        )
        views = QueueViews(router, dispatchers, declarations, self._events, tasks)
        tasks.start(dispatchers.run(on_abandoned=views.delete_abandoned), name="dispatchers")
        sources, unbound = self._consuming.sources, self._routing.topology.delete_queue
        closing = TopicClosing(cluster, router, self._access, tasks)
        replicated = ReplicatedServices(
            router, declarations, views, sources, closing, barrier.spread, unbound
        )
        inspector = TransientInspector(cluster, router, transient)
        readers = TopicReaders(
            self._reading, self._offsets, router.load, router.catalog, self._time, tasks
        )
        streams = StreamViews(cluster, router, readers)
        counter = QueueCounter(cluster, router, dispatchers, streams)
        self._queues = NamedQueues(
            router.catalog, replicated, streams, transient, inspector, refused, counter
        )
        self._transactions = self._new_transaction_service(refused)

    def _new_transaction_service(self, refused: RefusedCopies) -> TransactionService:
        return TransactionService(
            self._cluster,
            self._router,
            plan_topic=self._admin.topics.create_command,
            produce=self._producing,
            positions=self._consuming.positions,
            copies=self._routing.copies,
            prepared=self._transient.prepared,
            refused=refused,
            stored_keys=self._admin.metadata.stored_keys,
            counters=self._counters,
            tasks=self._tasks,
        )

    def _build_mqtt(self) -> None:
        """Every node runs these, even without an MQTT port, since it may lead their partitions."""
        cluster, router, tasks = self._cluster, self._router, self._tasks
        plan_topic = self._admin.topics.create_command
        admit = partial(admit_will, self._admission, self._usage)
        now_ms = cluster.time.now_ms
        retained = RetainedMessages(
            router, self._access, self._routing, self._producing, plan_topic, now_ms, tasks
        )
        topic_copies = TopicCopies(self._routing, retained, self._admin.topics)
        mqtt_router = MqttRouter(self._routing, topic_copies, self._live, tasks)
        sessions = PersistentSessions(
            cluster,
            router,
            declarations=self._queues.declarations,
            publisher=self._publisher,
            copies=self._routing.copies,
            steps=self._transactions.steps,
            read_ahead=self._reading.ahead,
            pauses=self._consuming.pauses,
            delete_unbound=self._routing.topology.delete_queue,
            dead_letter_check=self._consuming.dead_letter_check,
            events=self._events,
            tasks=tasks,
        )
        owners = SessionOwners(
            cluster,
            router,
            self._access,
            plan_topic=plan_topic,
            publish_will=partial(publish_will, mqtt_router, cluster.time.date_ms, admit),
            on_abandoned=sessions.abandon,
            tasks=tasks,
        )
        self.mqtt = MqttParts(
            owners=owners,
            sessions=sessions,
            router=mqtt_router,
            subscriptions=SessionSubscriptions(
                self._queues.declarations, self._routing, self._options.mqtt.count_max
            ),
            shares=SharedSubscriptions(self._queues),
            retained=retained,
            live=self._live,
            system=SystemTopics(cluster, router.catalog, retained, tasks),
            filter_memory=UserShares(self._options.mqtt.user_bytes_max),
            read_ahead=self._reading.ahead,
            counters=self._counters,
            tasks=tasks,
        )
        self._build_mqtt_outbound()

    def _build_mqtt_outbound(self) -> None:
        context = OutboundContext(
            router=self._router,
            subscriptions=self._admin.subscriptions,
            order=self._consuming.dispatchers.growth_order,
            barrier=self._barrier,
            new_publisher=partial(MqttPublisher, self.mqtt.router, reaches_topics=False),
            now_ms=self._wall_ms,
            counters=self.mqtt.counters,
        )
        self._mqtt_outbound = OutboundMappings(context, self.mqtt.tasks)

    def _build_access_control(self) -> None:
        cluster = self._cluster
        access = self._access
        options = self._options.security
        node_id = cluster.me.parent_id or cluster.node_id
        encryption = self._disk.encryption
        keyring = (lambda: encryption.keyring) if encryption else None
        self._audit = AuditLog(options.audit_file, node_id, keyring, mark=options.audit_mark)
        if options.audit_mark is not None:
            self._tasks.start(self._audit.mark_stalls(), name="audit mark")
            self.warnings.register(self._audit.warnings)
        authenticator = Authenticator(
            access,
            options,
            cluster=cluster,
            wall_ms=self._wall_ms,
            tasks=self._tasks,
            counters=self._counters,
        )
        self.warnings.register(authenticator.warnings)
        self._exclusive_queues = TransientDirectory(access.catalog)
        self._admission = admission = Admission(
            access,
            options,
            authenticator=authenticator,
            audit=self._audit,
            events=self._events,
            counters=self._counters,
            transient=self._exclusive_queues,
            gate=lambda: self._removal_gate,
        )
        self._logins = LoginStore(cluster, authenticator, self._tasks)
        self._router.watch_catalog(admission.catalog_changed)
        self._tasks.start(admission.review_tickets(), name="revocation")
        # Deny entries can be prepared while authentication is disabled.
        self._recorder: SourceRecorder = SourceRecorder(access)
        self._router.watch_catalog(self._recorder.catalog_changed)
        self._tasks.start(self._recorder.run(), name="denied sources")
        if admission.is_enabled:
            self._logins.start()
            self._tasks.start(admission.index_forwards(), name="deny entries")
            self._tasks.start(admission.maintain(), name="admission")
            limits = SharedLimits(cluster, admission.quotas, authenticator.failed_logins)
            self._tasks.start(limits.follow_workers(), name="workers of this node")
            self._tasks.start(limits.report(), name="shared limits")
        self._usage = NamespaceUsage(cluster, self._router)
        self._tasks.start(self._usage.run(), name="namespace usage")

    def _new_api(self) -> BrokerApi:
        cluster = self._cluster
        router = self._router
        access = self._access
        admission = self._admission
        usage = self._usage
        exporter = BackupExporter(cluster, router, access, self._transactions, self._tasks)
        importer = BackupImporter(cluster, router, access, self._disk)
        fetching = FetchService(router, self._offsets, self._reading)
        groups, share_groups, group_configs = self._new_group_apis()
        mappings = self._new_mapping_service()
        self._removal_gate: Gate = self._new_gate(mappings)
        queues = QueueApi(self._queues, admission, self._admin)
        renaming = StreamRenaming(router, access, self._random)
        connections = self._new_connection_api()
        admin = AdminApi(self._admin, admission, connections, self._barrier)
        disk = DiskAdmission(router, self._disk)
        routing = RoutingApi(self._routing, queues, admission, usage, disk)
        transactions = self._new_transaction_api(routing)
        security_api = SecurityApi(self._new_security_admin(access, usage), admission)
        schedules = self._new_schedule_api()
        mqtt_admin = self._new_mqtt_admin_api(mappings)
        policies = PolicyApi(self._policies, self._queues, admission, (admin, queues, mqtt_admin))
        virtual_hosts = self._new_virtual_host_api(connections)
        provisioned = routing, security_api, schedules, policies, mqtt_admin, virtual_hosts
        return BrokerApi(
            allowing_for_writes=cluster.disk.allowing_for_writes,
            read=self._reading,
            delivery=self._consuming,
            admin=admin,
            security=security_api,
            backup=BackupApi(exporter, importer, self._arrivals, admission),
            publisher=self._new_publish_api(),
            log_writing=self._new_log_writing_api(),
            log_reading=LogReadingApi(fetching, NewestRecords(router), router, admission),
            queues=queues,
            routing=routing,
            consuming=ConsumingApi(admission),
            ack_timeouts=AckTimeouts(router, self._tasks),
            destinations=self._new_destination_api(),
            groups=groups,
            share_groups=share_groups,
            group_configs=group_configs,
            stream_entries=StreamEntriesApi(self._entries, router, admission, usage),
            stream_renaming=StreamRenamingApi(renaming, admission, self._barrier),
            stream_groups=StreamGroupApi(self._stream_groups, admission, admin, self._wall_ms),
            channels=self._new_channel_api(),
            transactions=transactions,
            schedules=schedules,
            policies=policies,
            provisioning=self._new_provisioning_api(admin, queues, provisioned),
            virtual_hosts=virtual_hosts,
            mirrors=MirrorApi(self.mirrors, admission),
            mqtt=MqttApi(self.mqtt, admission, usage),
            mqtt_admin=mqtt_admin,
            callers=CallerApi(admission, self._logins),
            admission=admission,
            time=self._time,
        )

    def _new_provisioning_api(
        self, admin: AdminApi, queues: QueueApi, others: tuple[object, ...]
    ) -> ProvisioningApi:
        topics = self._admin.topics
        return ProvisioningApi(
            admin, queues, topics, self._policies, self._admission, self._usage, others
        )

    def _new_log_writing_api(self) -> LogWritingApi:
        return LogWritingApi(
            service=self._producing,
            producer_ids=ProducerIds(self._cluster),
            router=self._router,
            admission=self._admission,
            usage=self._usage,
            counters=self._counters,
        )

    def _new_publish_api(self) -> PublishApi:
        unary = UnaryProduce(
            router=self._router,
            service=self._producing,
            publisher=self._publisher,
            random=self._random,
            counters=self._counters,
        )
        producers = ProducerService(self._cluster, self._router, self._counters)
        return PublishApi(
            self._producing, unary, self._publisher, producers, self._admission, self._usage
        )

    def _new_group_apis(self) -> tuple[GroupApi, ShareGroupApi, GroupConfigApi]:
        cluster = self._cluster
        router = self._router
        access = self._access
        coordinator = GroupCoordinator(
            cluster, router, access, self._objects, self._tasks, self._admin.topics.create_command
        )
        admission = self._admission
        subscriptions = self._admin.subscriptions
        admit_target = partial(admit_share_target, admission)
        queues = ShareQueues(access, subscriptions, self._wall_ms, admit_target)
        offsets = ShareOffsets(queues, subscriptions, coordinator.commits)
        opener = ShareTopics(access.catalog, queues, self._tasks)
        return (
            GroupApi(coordinator, admission),
            ShareGroupApi(coordinator, admission, offsets, opener),
            GroupConfigApi(GroupConfigChanges(self._objects, queues), admission),
        )

    def _new_channel_api(self) -> ChannelApi:
        live = self._live
        work = self._routing.work
        return ChannelApi(
            live, SubscriptionCounts(self._cluster, live, work), self._admission, work
        )

    def _new_destination_api(self) -> DestinationApi:
        return DestinationApi(
            self._queues,
            self._routing,
            self._router,
            self._admin,
            self._queues.streams.readers,
            self._admission,
            live=self._live,
        )

    def _new_security_admin(self, access: CatalogAccess, usage: NamespaceUsage) -> SecurityAdmin:
        ldap = self._options.security.providers.ldap
        return SecurityAdmin(access, usage, self.mqtt.sessions.users, ldap)

    def _new_schedule_api(self) -> ScheduleApi:
        router = self._router
        transactions = self._transactions
        counters = self._counters
        time = self._time
        admit = partial(admit_occurrences, self._admission, self._usage)
        service = ScheduleService(router, self._objects, transactions, self._random, time)
        rounds = RoundRunner(service, self._access, transactions, admit, time, counters)
        self._mirror_context.handed_over.append(rounds.conclude_handed_over)
        self._timer = ScheduleTimer(self._cluster, router, service, rounds, counters, self._tasks)
        return ScheduleApi(service, self._admission, self._usage)

    def _new_gate(self, mappings: MappingService) -> Gate:
        admin = self._admin
        spread = partial(self._consuming.pauses.spread_policies, self._barrier.spread)
        self._policies: PolicyService = PolicyService(
            self._router, self._objects, spread, admin.topics.tiering, self._wall_ms
        )
        PolicySweeper(self._cluster, self._access, self._tasks)
        calls = Descriptions(admin, self._policies, self._queues, self.mqtt.retained, mappings)
        return Gate(calls.of, admin.removals, self._protected_losses, self._admission.changes)

    def _new_mapping_service(self) -> MappingService:
        admin = self._admin
        return MappingService(
            self._router, self._objects, admin.topics, admin.subscriptions, self._barrier
        )

    def _new_transaction_api(self, routing: RoutingApi) -> TransactionApi:
        missing = MissingQueues(self._router.catalog, self._admin.partitions)
        return TransactionApi(
            self._transactions, routing, self._consuming, self._admission, self._usage, missing
        )

    def _new_mqtt_admin_api(self, mappings: MappingService) -> MqttAdminApi:
        catalog = self._router.catalog
        sessions = SessionAdmin(catalog, self._queues, self.mqtt.sessions, self._wall_ms)
        return MqttAdminApi(sessions, self.mqtt.retained, mappings, self._admission)

    def _new_virtual_host_api(self, connections: ConnectionApi) -> VirtualHostApi:
        spread = self._barrier.spread
        return VirtualHostApi(
            self._objects, spread, connections.count_in_virtual_host, self._admission
        )

    def _new_connection_api(self) -> ConnectionApi:
        cluster = self._cluster
        router = self._router
        consumers = self._admin.consumers
        local = LocalConnections(
            router,
            self.connections,
            Holdings(router, consumers.views, consumers.groups),
            quotas=self._admission.quotas,
            queue_name=QueueDirectory(router.catalog).name_of,
            started_at_ms=cluster.platform.clock.wall_ms(),
            tasks=self._tasks,
        )
        return ConnectionApi(AdminConnections(cluster, router.catalog, local), self._admission)

    def handlers(self) -> dict[str, Handler]:
        """Returns the handlers of the public gRPC methods, for a transport without sockets."""
        return grpc_handlers(self.api, direct_origin, unlisted_client)

    def peer_handlers(self) -> dict[str, Handler]:
        """Returns the handlers of the streams that other nodes forward, by path."""
        produce = partial(self._producing.produce_stream, admit=None)
        follow = partial(self.mirrors.feed.serve, forwards=False)
        handlers = [
            Handler(FORWARDED_FOLLOW, lambda requests, call: follow(requests, call.write)),
            Handler(own.FORWARDED_PRODUCE, lambda requests, call: produce(requests, call.write)),
            Handler(own.FORWARDED_READ, self._reading.read_forwarded),
            Handler(own.FORWARDED_CONSUME, self._consuming.dispatchers.serve),
        ]
        return {handler.method.path: handler for handler in handlers}

    @property
    def inflight_bytes(self) -> int:
        """Returns the size of the produced batches that have no response yet."""
        return self._producing.inflight_bytes

    @property
    def held_requests(self) -> int:
        """Returns the number of batches that wait for a leader or for capacity."""
        return self._producing.queues.waiting

    @property
    def unadmitted_bytes(self) -> int:
        """Returns the size of the batches and transactions that wait for room in this node."""
        return self._producing.queues.gate.waiting_bytes

    def empty_caches(self) -> None:
        self._consuming.dispatchers.empty_cache()

    def block_publishers(self, is_blocked: bool) -> None:
        """Makes this node's clients wait with new records. Accepted ones are still stored."""
        self._producing.queues.gate.set_closed(is_blocked and not self.draining.is_set())

    def start_draining(self) -> None:
        """Asks readers to move to other nodes. All requests are still served."""
        self.draining.set()

    async def stop(self, *, grace_s: float) -> None:
        """Rejects new work, waits up to `grace_s` for accepted work, and ends all tasks."""
        self.draining.set()
        self.block_publishers(False)
        deadline = Deadline(grace_s)
        self._timer.stop()
        self._mqtt_outbound.stop()
        await self.mqtt.owners.stop(within_s=grace_s / 2)
        try:
            await self._transactions.steps.stop(within_s=deadline.left_s())
            await self._transient.stop(within_s=deadline.left_s())
            await self._entries.stop(within_s=deadline.left_s())
            await self._publisher.stop(within_s=deadline.left_s())
            await self._producing.stop(within_s=deadline.left_s())
            if deadline.left_s():
                await self._admission.stop(within_s=deadline.left_s() / 2)
                await self._events.flush(within_s=deadline.left_s())
        finally:  # Refusing work reads the catalog, whose storage may have failed.
            self._producing.queues.halt()
            self._consuming.dispatchers.close()
            await self._channels.close()
            self.mqtt.sessions.stop()
            self.mqtt.retained.close()
            await self._audit.written()
            await self._tasks.cancel_and_wait()
            self._audit.close()
        await self._barrier.stop(within_s=grace_s)
        await self._live.stop(within_s=grace_s / 2)


def _new_driver(api: BrokerApi, options: ServiceOptions, scheme: str) -> SourceDriver:
    """Imports the driver only now, so that an unused one costs nothing."""
    module, name = _DRIVERS[scheme]
    try:
        sources = import_module(f"node.protocols.sources.{module}")
    except ModuleNotFoundError as error:
        text = (
            f"{scheme}:// needs the package {error.name}; install the extra `mirrors` on all nodes"
        )
        raise RequestRefused("FEATURE_NOT_ENABLED", text, feature="mirrors") from error
    new_driver: Callable[..., SourceDriver] = getattr(sources, name)
    if scheme == "amqp":  # It also copies the source's topology.
        from node.definitions.callers.drains import import_topology

        return new_driver(api, partial(import_topology, api))
    if scheme == "redis":
        return new_driver(api, options.redis_databases)
    return new_driver(api)
