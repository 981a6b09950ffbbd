"""Runs one node on a real disk, real ports and real time.

It opens the data folder, builds the Broker and the Services, and serves metrics and peers. When the
Broker has found its cluster, it opens the ports for clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import random
import secrets
import signal
import time
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Protocol

from prometheus_client.core import Metric

from cluster import features, worker_names
from cluster.api import (
    Bootstrap,
    ControllerReplaced,
    HostOptions,
    MistakenFounding,
    NodeRestored,
    NotAMember,
    PeerTooOld,
    Platform,
    RaftOptions,
    UnknownMachineVersion,
    begin_run,
)
from cluster.controller import commands as c
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.identity import Identity
from cluster.interfaces import (
    CorruptEntry,
    LostDurableData,
    Receiver,
    StorageError,
    Transport,
)
from cluster.peer_server import PeerServer
from cluster.space import ClaimedTotals
from cluster.tasks import TaskGroup
from cluster.transport import TcpTransport
from node.api.auth.lockout import lockout_warning
from node.api.auth.options import SecurityOptions
from node.api.mqtt.parts import SubscriptionLimits
from node.base import startup
from node.base.background.timing import poll_until, wait_at_most
from node.base.config import NodeConfig
from node.base.config.open_ports import metrics_need_login
from node.base.counters import NodeCounters, thread_busy_s, watch_loop
from node.base.encryption.key_source import KeySource
from node.base.rpc.errors import status_of
from node.base.rpc.peer_channel import PeerChannel, PeerServices
from node.base.system_calls import resident_bytes
from node.base.tls.exposure import certificate_warnings, exposure_summary, exposure_warnings
from node.base.work.budget import InputTurns
from node.log.produce.service import ProduceLimits
from node.messaging.routing.sns.forms import arn_prefix
from node.partition.commands import NewerMachineVersion
from node.protocols.connection.budget import NodeInput
from node.protocols.connection.descriptors import client_connections_max, raise_open_files_limit
from node.protocols.connection.proxy_stream import ProxyPolicy
from node.protocols.connection.server import ServerParts
from node.protocols.grpc.relay import DESCRIPTORS_PER_CONNECTION
from node.protocols.grpc.server import GrpcServer
from node.protocols.http.monitoring import MonitoringPort
from node.protocols.http.scrapers import refusal_of
from node.server import huge_pages, idle_memory
from node.server.broker import Broker, BrokerOptions
from node.server.listeners import OptionalListeners
from node.server.memory_watch import MemoryWatch
from node.server.observability import logs
from node.server.observability.exposition import Sources, metrics_port, read_metrics
from node.server.observability.health import Health
from node.server.old_peers import refuse_old_peers
from node.server.services import ServiceOptions, Services
from node.server.set_up import SetUp, SetUpParts
from node.server.tls_setup import load_tls
from node.store.metadata.catalog_access import shown
from node.store.metadata.objects.endpoints import await_advertised
from node.store.metadata.topics.topic_settings import FEATURE_LEVEL
from node.store.objects.locations import open_remote_store
from node.store.replica import collector
from node.store.salvage import directory as salvage
from node.store.storage import set_aside
from node.store.storage.checkpoints import CorruptCheckpoint
from node.store.storage.disk_watch import DiskWatch
from node.store.storage.encryption import Encryption
from node.store.storage.engine import EngineSettings
from node.store.storage.folder import (
    FORMAT_VERSION,
    ROOM_TO_OPEN_BYTES,
    SPILL,
    DataFolder,
    FolderLimits,
)
from node.store.storage.reclaim import ReclaimOptions
from node.store.storage.spill_files import SpillFolder
from node.store.tiering.remote import RemoteStore, ThreadedStore

logger = logging.getLogger(__name__)

# After these errors the node sets its data aside and restarts empty.
_DATA_LOST = (CorruptEntry, CorruptCheckpoint, LostDurableData)
_SERVER_GRACE_S = 1.0
# A standalone node that cannot raise its machine version must still serve its data.
_FEATURES_WAIT_S = 30.0
# GetCluster reports these settings.
_SHOWN_LIMITS = (
    "inflight_bytes_max",
    "connection_inflight_bytes_max",
    "connection_inflight_requests_max",
    "calls_max",
    "read_streams_max",
    "read_inflight_bytes_max",
    "read_ahead_bytes_max",
)


class SystemClock:
    """Implements cluster.interfaces.Clock."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000


class Supervision(Protocol):
    """Connects a Node that runs as a worker to its supervisor (node/server/workers/worker.py)."""

    is_retiring: bool
    lock: int  # This descriptor holds the lock of the node's data directory.
    claimed: ClaimedTotals
    tls_identity: bytes  # See TlsTerminator.temporary_identity.

    def attach(self, node: Node | None) -> None:
        """Names the Node that the process runs now."""

    def is_node_ready(self) -> bool: ...

    async def await_catalog(self, node: Node) -> None:
        """Returns when a Node that has found its cluster may open the ports for clients."""


class Node:
    """A running node, or one worker of it: its data folder, broker, services and ports.

    `start` builds these parts and returns when the node serves. Each part is None until then, so
    that `stop` can follow a failed start. `failure` receives the error that forces a stop.
    """

    def __init__(
        self,
        config: NodeConfig,
        supervision: Supervision | None = None,
        set_up: SetUp | None = None,
    ) -> None:
        self.config = config
        self._set_up = set_up
        self._supervision = supervision
        self._is_worker = supervision is not None
        self._is_retiring = supervision is not None and supervision.is_retiring
        self.clock = SystemClock()
        self.random = random.Random(secrets.randbits(64))
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self.folder: DataFolder | None = None
        self._encryption: Encryption | None = None
        self._set_aside_path: Path | None = None  # of damaged data that is not replaced yet
        self.broker: Broker | None = None
        self._spill: SpillFolder | None = None
        self.services: Services | None = None
        self.counters = NodeCounters(cpu_s=time.process_time, resident_bytes=resident_bytes)
        self.transport: TcpTransport
        self.peer_server: PeerServer | None = None
        self._sources: Sources | None = None
        self.health = Health(
            config.ready_delay_ms / 1000, lambda: supervision is None or supervision.is_node_ready()
        )
        self._tls = load_tls(config, supervision.tls_identity if supervision else None)
        if self._tls is not None and not config.worker:
            for warning in certificate_warnings(config, self._tls.material):
                logger.warning("%s", warning)
        open_files_max = raise_open_files_limit()
        self._listeners = OptionalListeners(
            config, open_files_max, is_worker=self._is_worker, is_retiring=self._is_retiring
        )
        self._connections_max = client_connections_max(
            open_files_max,
            config.connections_max,
            DESCRIPTORS_PER_CONNECTION if self._tls or ProxyPolicy.of(config, "grpc") else 1,
            taken=self._listeners.connections_max,
        )
        self._turns = InputTurns()
        self._input = NodeInput(config.process_memory_limit)
        self._cluster_id = ""  # as clients see it
        self._metrics: MonitoringPort | None = None
        self._tasks = TaskGroup("node", on_failure=self._task_failed)
        self._grpc: GrpcServer | None = None

    async def start(self) -> None:
        """Raises StartupError."""
        config = self.config
        folder = await self._open_data()
        try:
            identity = await _new_identity(config, folder)
        except StorageError as error:
            self._failed(error)
            return
        broker = self.broker = self._broker(folder, identity)
        if self._supervision is not None:
            broker.cluster.space.share(self._supervision.claimed)
        _name_from_catalog(config, broker)
        watch = self._disk_watch(folder, broker)
        services = self.services = self._services(folder, broker, watch)
        peer_server = PeerServer(
            broker.cluster,
            identity,
            on_failure=self._task_failed,
            on_damage=self._frame_damaged,
            services=PeerServices(services.peer_handlers(), status_of=status_of),
            tls=self._tls,
        )
        broker.cluster.disk.withdrawal.watch(partial(self._follow_withdrawal, broker, peer_server))
        if self._tls is not None:
            self._tasks.start(self._tls.watch_files(), name="TLS files")
        self._watch_process(folder, broker, services)
        # Finding the cluster can take long, and liveness probes must succeed meanwhile.
        await self._show_metrics(broker, folder, watch, services)
        parts = self._server_parts(broker, services)
        self._listeners.prepare(parts, self._tls)
        # Those imports hold the event loop before any client or peer can wait for it.
        self._tasks.start(watch_loop(self.counters), name="loop watch")
        self.peer_server = peer_server
        if not self._is_worker:  # A supervisor accepts the connections of its workers.
            with startup.listening("peer_listen", config.peer_listen):
                await peer_server.listen(config.peer_listen)
        try:
            await self._find_cluster(broker)
        except (StorageError, OSError, UnknownMachineVersion, NotAMember) as error:
            self._failed(error)
            return
        if self._supervision is not None:
            await self._supervision.await_catalog(self)
        self._tasks.start(watch.run(), name="disk watch")
        if self._set_up is not None:
            await self._run_set_up(self._set_up, folder, broker, services)
        await self._serve_clients(parts)
        if self._encryption is not None:
            self._tasks.start(self._encryption.convert(), name="conversion")
            self._tasks.start(_raise_format_after_upgrade(folder, broker), name="folder format")
        logger.info("this node serves clients at %s", config.listen)
        self._become_ready(broker)

    def _follow_withdrawal(self, broker: Broker, peer_server: PeerServer) -> None:
        """Leaves or rejoins the peers. The servers of clients and `Health` follow by themselves."""
        is_withdrawn = broker.cluster.disk.withdrawal.is_active
        self.transport.set_suspended(is_withdrawn)
        if is_withdrawn:
            peer_server.disconnect()

    async def _run_set_up(
        self, set_up: SetUp, folder: DataFolder, broker: Broker, services: Services
    ) -> None:
        upgrading = poll_until(partial(_has_every_feature, broker), interval_s=0.02)
        await wait_at_most(_FEATURES_WAIT_S, upgrading)
        parts = SetUpParts(services.api, broker.catalog, folder, services.warnings, self._tasks)
        await set_up.run(parts)

    def _become_ready(self, broker: Broker) -> None:
        config = self.config
        advertised = partial(
            await_advertised, broker.catalog, config.node_id, config.protocol_endpoints
        )
        self._tasks.start(self.health.follow(broker.cluster, advertised), name="health")
        if not config.worker:
            self._tasks.start(self._announce_readiness(broker), name="readiness")

    async def _announce_readiness(self, broker: Broker) -> None:
        await self.health.has_been_ready.wait()
        if warning := lockout_warning(self.config, broker.catalog):
            logger.warning("%s", warning)
        if self._set_up is not None:
            logger.info("this standalone node is ready")  # The manual tells tests to wait for this.

    def _services(self, folder: DataFolder, broker: Broker, watch: DiskWatch) -> Services:
        config = self.config
        self._spill = SpillFolder(
            folder.path / SPILL,
            watch,
            disk_free_bytes_min=config.disk_free_bytes_min,
            is_encrypted=folder.engine.is_encrypted,
        )
        return Services(
            broker.cluster,
            broker.router,
            channels=lambda node_id: PeerChannel(self.transport, node_id),
            disk=watch,
            spill_files=self._spill,
            counters=self.counters,
            options=_service_options(config, self._connections_max),
            pace=self._turns.start,
            has_remote_store=broker.remote is not None,
        )

    async def _open_data(self) -> DataFolder:
        config = self.config
        folder = self.folder = await _open_folder(config, self._supervision)
        if reason := folder.lost_durable_data:
            text = "durable data was lost, this node rejoins as a new incarnation: %s"
            logger.critical(text, reason)
        self._set_aside_path = set_aside.unreplaced(folder.path)
        if source := _key_source(config):
            self._encryption = Encryption(folder, source, reserved_bytes=config.disk_free_bytes_min)
            self._tasks.start(self._encryption.watch_keys(), name="encryption keys")
        return folder

    def _watch_process(self, folder: DataFolder, broker: Broker, services: Services) -> None:
        def empty_caches() -> None:
            folder.database.release_memory()  # It writes the open batch first.
            broker.tail_budget.shrink(0)
            broker.remote_cache.clear()
            services.empty_caches()

        opened = collector.spare_replicas(lambda: broker.replicas.opened)
        self._tasks.start(opened, name="garbage collector")
        self._tasks.start(idle_memory.release_when_idle(empty_caches), name="idle memory")
        if limit := self.config.process_memory_limit:
            watch = MemoryWatch(
                self.counters,
                limit,
                self._input,
                services,
                measure=resident_bytes,
                release=partial(idle_memory.release, empty_caches),
                set_heap_scarce=idle_memory.set_heap_scarce,
            )
            self._tasks.start(watch.run(), name="memory watch")
            self._tasks.start(self._input.watch(), name="large bodies")

    async def _find_cluster(self, broker: Broker) -> None:
        """Starts the broker, which returns once the node has joined its cluster.

        A node that has set damaged data aside tries to rejoin empty. If it cannot, it salvages
        that data and fails with `salvage.Prepared`, so that `run` installs it and restarts.
        """

        async def salvage_if_stranded(aside: Path) -> None:
            await broker.cluster.await_stranded()
            logger.warning("this node cannot rejoin its cluster empty, and salvages %s", aside)
            keyring = self._encryption.keyring if self._encryption else None
            try:
                self._failed(await salvage.prepare(aside, self.config.node_id, keyring))
            except startup.StartupError as error:
                logger.critical("%s", error)

        async with TaskGroup("bootstrap") as tasks:
            if self._set_aside_path is not None:
                tasks.start(salvage_if_stranded(self._set_aside_path), name="salvage")
            try:
                await broker.start()
            finally:
                tasks.cancel()

    def _disk_watch(self, folder: DataFolder, broker: Broker) -> DiskWatch:
        config = self.config
        return DiskWatch(
            folder,
            disk_free_bytes_min=config.disk_free_bytes_min,
            hand_over=lambda: broker.hand_over_leaderships(within_s=config.grace_ms / 1000),
            set_avoids_leadership=broker.cluster.set_avoids_leadership,
            set_disk_full=broker.cluster.set_disk_full,
            space=broker.cluster.space,
            set_aside=set_aside.SetAsideData(folder.path, folder.keyring, folder.copy_aside),
            encryption=self._encryption,
        )

    def _broker(self, folder: DataFolder, identity: Identity) -> Broker:
        config = self.config

        def new_transport(receiver: Receiver) -> Transport:
            self.transport = TcpTransport(
                receiver,
                identity,
                self.random,
                on_failure=self._task_failed,
                on_damage=self._frame_damaged,
                tls=self._tls,
            )
            return self.transport

        def bind_cluster(cluster_id: str) -> None:
            folder.bind_cluster(cluster_id)
            identity.cluster_id = cluster_id
            self._cluster_id = shown(cluster_id)

        platform = Platform(
            engine=folder.engine,
            new_transport=new_transport,
            clock=self.clock,
            busy_s=thread_busy_s,
            random=self.random,
            failed=self._failed,
        )
        bootstrap = Bootstrap(
            me=_announcement(config, folder.incarnation, is_retiring=self._is_retiring),
            identity=identity,
            initial_peers=dict(config.peers),
            may_found=not (folder.former_cluster_id or self._set_aside_path or config.worker),
            new_cluster_id=lambda: secrets.token_hex(16),
            bind_cluster=bind_cluster,
        )
        return Broker(
            platform,
            bootstrap,
            broker_options(config),
            self.counters,
            remote_store_of(config),
            folder.fingerprint(),
        )

    async def _serve_clients(self, parts: ServerParts) -> None:
        await self._listeners.start()
        if not self._is_retiring:
            self._grpc = GrpcServer(
                parts, self._tls, self._connections_max, is_shared=self._is_worker
            )
            await self._grpc.start(self.health.add_to, self._tasks, self.clock.wall_ms)

    def _server_parts(self, broker: Broker, services: Services) -> ServerParts:
        return ServerParts(
            config=self.config,
            version=version("quorumq-server"),
            api=services.api,
            counters=self.counters,
            registry=services.connections,
            cluster_id=lambda: self._cluster_id,
            wall_ms=broker.cluster.time.now_ms,
            random_bytes=secrets.token_bytes,
            on_failure=self._task_failed,
            certificate_expires_at_ms=self._certificate_expires_at_ms,
            certified_hosts=lambda: self._tls.material.hosts if self._tls else (),
            turns=self._turns,
            running_clock=broker.cluster.running_clock,
            input=self._input,
            warnings=services.warnings,
            withdrawal=broker.cluster.disk.withdrawal,
        )

    def _certificate_expires_at_ms(self) -> int | None:
        if self._tls is None:
            return None
        certificates = self._tls.material.certificates.values()
        return int(min(one.not_valid_after_utc for one in certificates).timestamp() * 1000)

    async def _show_metrics(
        self, broker: Broker, folder: DataFolder, watch: DiskWatch, services: Services
    ) -> None:
        sources = self._sources = Sources(
            self.config.machine_id, broker, services, folder.database, watch, self.health, self._tls
        )
        if self._is_worker or not self.config.metrics_listen:
            return
        needs_login = metrics_need_login(self.config)
        check_scraper = partial(refusal_of, services.api.callers) if needs_login else None
        self._metrics = metrics_port(sources, self._tls, check_scraper)
        with startup.listening("metrics_listen", self.config.metrics_listen):
            await self._metrics.start(self.config.metrics_listen)

    async def metric_families(self) -> list[Metric]:
        """Returns the metrics of this process, or none while its database is closed."""
        if self._sources is None:
            return []
        registry = await read_metrics(self._sources)
        return [] if self._sources is None else list(registry.collect())

    async def stop(self) -> None:
        """Transfers leaderships, ends calls and closes the database, also after a failed start."""
        grace_s = 0.0 if self.failure.done() else self.config.grace_ms / 1000
        step_s = min(grace_s, _SERVER_GRACE_S)
        if self.services is not None and self.broker is not None:
            await self.health.drain(delay_s=self.config.shutdown_delay_ms / 1000 if grace_s else 0)
            self.services.start_draining()
            self._listeners.start_draining()
            self.broker.cluster.start_draining()
            await self.broker.hand_over_leaderships(within_s=grace_s)
            await self._listeners.stop_serving(grace_s=step_s)
            await self.services.stop(grace_s=step_s)
        if self._grpc is not None:
            await self._grpc.close(quiet_within_s=step_s, grace_s=_SERVER_GRACE_S if grace_s else 0)
        await self._listeners.close(grace_s=step_s)
        await self._tasks.cancel_and_wait()
        if self._spill is not None:
            await self._spill.close()
        self._sources = None
        if self._metrics is not None:
            await self._metrics.close()
        if self.broker is not None:
            await self.broker.stop(grace_s=grace_s)
            await self.transport.close()
        if self.peer_server is not None:
            await self.peer_server.close()
        if self._encryption is not None:
            self._encryption.close()
        if self.folder is not None:
            self.folder.close()

    def _frame_damaged(self) -> None:
        self.counters.damaged_frames += 1

    def _task_failed(self, name: str, error: BaseException) -> None:
        logger.critical("task %s failed: %r", name, error, exc_info=error)
        self._failed(error)

    def _failed(self, error: BaseException) -> None:
        if not self.failure.done():
            self.failure.set_result(error)


async def run(
    config: NodeConfig, supervision: Supervision | None = None, set_up: SetUp | None = None
) -> int:
    """Serves until a signal or a failure, and returns the exit code. Raises StartupError.

    A second signal ends the process at once; for a worker, the supervisor does that. A node that
    finds its data corrupt quarantines it and restarts as a new incarnation, so that it never votes
    with less than it acknowledged. It restarts again if it has to salvage that data.
    """
    loop = asyncio.get_running_loop()
    signalled = asyncio.Event()

    def on_signal() -> None:
        if signalled.is_set() and supervision is None:
            raise SystemExit(startup.EXIT_FAILED)
        signalled.set()

    loop.add_signal_handler(signal.SIGTERM, on_signal)
    if supervision is None:
        loop.add_signal_handler(signal.SIGINT, on_signal)
    attach = supervision.attach if supervision else lambda _: None
    if supervision is None:
        await refuse_old_peers(config)
    if not config.worker and (warning := exposure_summary(config)):
        logger.warning("%s", warning)  # Worker 0 warns for the whole node.
    while True:
        node = Node(config, supervision, set_up)
        attach(node)
        error = await _run_until(node, signalled)
        attach(None)
        if (change := _change_before_restart(node, error)) is None:
            break
        del node, error  # Any reference to the engine keeps its files locked.
        gc.unfreeze()
        gc.collect()
        with contextlib.closing(await _open_folder(config, supervision)) as folder:
            change(folder)
    if error is None:
        return startup.EXIT_OK
    raise stopped_by(error, config)


def _change_before_restart(
    node: Node, error: BaseException | None
) -> Callable[[DataFolder], None] | None:
    """Returns what to do to the data folder, or None if the node must not restart."""
    reason = str(error)
    if isinstance(error, MistakenFounding) and error.is_unused:
        return partial(DataFolder.set_aside, reason=reason, rejoins=error.claimed_by)
    if isinstance(error, set_aside.CatalogDiverged):
        return partial(DataFolder.set_aside, reason=reason, findings=error.findings)
    # The cluster may have accepted the empty node just when it turned to its salvaged data.
    was_replaced = isinstance(error, NotAMember) and node.broker and node.broker.cluster.is_salvaged
    if isinstance(error, _DATA_LOST) or was_replaced:
        return partial(DataFolder.set_aside, reason=reason)
    if isinstance(error, salvage.Prepared):
        return error.install
    return (lambda _: None) if isinstance(error, ControllerReplaced | NodeRestored) else None


def stopped_by(error: BaseException, config: NodeConfig) -> startup.StartupError:
    """Returns the error that determines the exit code. A service manager should restart the node
    after a bug, but not after a disk failure."""
    if isinstance(error, NotAMember):
        return startup.WrongDataFolder(
            f"{config.data_dir}: {error}; to join as a new node, start with an empty folder"
        )
    if isinstance(error, PeerTooOld):
        return startup.WrongVersion(str(error))
    if isinstance(error, UnknownMachineVersion | NewerMachineVersion):
        return startup.WrongVersion(f"{error}; start the version of quorumq that the others run")
    if isinstance(error, StorageError | OSError):
        return startup.StorageFailed(f"stopped after a failure of the disk: {error}")
    return startup.StartupError(f"stopped after a failure: {error!r}")


async def _run_until(node: Node, signalled: asyncio.Event) -> BaseException | None:
    """Runs the node, and returns the failure that stopped it, or None after a signal."""
    gc.collect()  # This takes 40 ms, so it runs before there are requests to delay.
    collector.spare()
    async with TaskGroup("run") as tasks:
        waiting = tasks.start(signalled.wait(), name="signal")
        starting = tasks.start(node.start(), name="start")
        ends: list[asyncio.Future[Any]] = [waiting, node.failure]
        try:
            await asyncio.wait([starting, *ends], return_when=asyncio.FIRST_COMPLETED)
            if starting.done() and not starting.exception():
                collector.spare()
                collapsing = tasks.start(huge_pages.collapse_when_busy(), name="huge pages")
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                collapsing.cancel()
            starting.cancel()
        finally:
            error = node.failure.result() if node.failure.done() else None
            refused = starting.done() and not starting.cancelled() and starting.exception()
            logger.info("stopping: %s", error or refused or "asked to")
            await node.stop()
        tasks.cancel()
    return error


def _service_options(config: NodeConfig, connections_max: int) -> ServiceOptions:
    return ServiceOptions(
        produce=ProduceLimits(
            node_bytes_max=config.inflight_bytes_max,
            connection_bytes_max=config.connection_inflight_bytes_max,
            connection_requests_max=config.connection_inflight_requests_max,
        ),
        queue_bytes_max=config.uncommitted_bytes_max,
        mirror_secrets_dir=config.mirror_secrets_dir,
        redis_databases=config.redis_databases,
        read_streams_max=config.read_streams_max,
        read_inflight_bytes_max=config.read_inflight_bytes_max,
        read_ahead_bytes_max=config.read_ahead_bytes_max,
        limits={name: getattr(config, name) for name in _SHOWN_LIMITS}
        | {"connections_max": connections_max},
        security=SecurityOptions.of(config),
        mqtt=SubscriptionLimits(config.mqtt_subscriptions_max, config.mqtt_subscription_bytes_max),
        protocol_endpoints=config.protocol_endpoints,
        exposure=tuple(exposure_warnings(config)),
        sns_arn_prefix=arn_prefix(config.sqs_region, config.sqs_account),
    )


async def _new_identity(config: NodeConfig, folder: DataFolder) -> Identity:
    """Returns the identity of this run. Raises StorageError."""
    identity = Identity(
        node_id=config.node_id,
        incarnation=folder.incarnation,
        boot_id=secrets.token_hex(8),
        endpoint=config.peer_advertise,
        label=config.cluster_label,
    )
    begin_run(folder.engine, identity)
    await folder.engine.sync()
    return identity


def _announcement(config: NodeConfig, incarnation: str, *, is_retiring: bool) -> c.Announcement:
    has_own_port = config.worker_listen and not is_retiring
    return c.Announcement(
        node_id=config.node_id,
        incarnation=incarnation,
        peer_endpoint=config.peer_advertise,
        advertised=config.worker_advertise if has_own_port else config.advertise,
        zone=config.zone,
        software_version=version("quorumq-server"),
        format_max=FORMAT_VERSION,
        feature_level_max=FEATURE_LEVEL,
        parent_id=config.machine_id if config.worker else 0,
        is_retiring=is_retiring,
    )


def broker_options(config: NodeConfig) -> BrokerOptions:
    """Copies no setting by name, because Raft has an `inflight_bytes_max` with another meaning."""
    return BrokerOptions(
        raft=RaftOptions(
            election_ticks=config.election_ticks,
            heartbeat_ticks=config.heartbeat_ticks,
            quiesce_ticks=config.quiesce_ticks,
            uncommitted_bytes_max=config.uncommitted_bytes_max,
        ),
        host=HostOptions(
            tick_ms=config.tick_ms,
            beat_ticks=config.heartbeat_ticks,
            peer_silence_ticks=config.election_ticks,
            dead_after_ms=config.dead_after_ms,
            founding_wait_ms=config.founding_wait_ms,
            clock_jump_grace_ms=config.clock_jump_grace_ms,
            checkpoint_entries_max=config.checkpoint_entries_max,
            checkpoint_bytes_max=config.checkpoint_bytes_max,
            replay_entries_max=config.replay_entries_max,
            tail_bytes_max=config.tail_bytes_max,
            catch_ups_max=config.catch_ups_max,
            transfer_bytes_per_s=config.transfer_bytes_per_s,
            room_bytes_min=max(config.disk_free_bytes_min // 2, 2 * ROOM_TO_OPEN_BYTES),
            flush_slow_ms=config.flush_slow_ms,
            leads_last=config.is_leading_last,
        ),
        # Space is reclaimed before appends have to be refused.
        reclaim=ReclaimOptions(disk_free_bytes_min=config.disk_free_bytes_min),
        tail_budget_bytes=config.tail_budget_bytes,
        remote_grace_ms=config.remote_grace_ms,
        instance_cache_bytes=config.instance_cache_bytes,
        remote_cache_bytes=config.remote_cache_bytes,
        clock_skew_ms_max=config.clock_skew_ms_max,
        retention_interval_ms=config.retention_interval_ms,
    )


def _name_from_catalog(config: NodeConfig, broker: Broker) -> None:
    """Lets logs and errors name partitions and workers instead of their internal ids."""
    logs.name_groups(broker.catalog.place_of)
    own = {config.node_id: config.machine_id}  # The catalog lacks a worker until it has joined.
    worker_names.resolve_with(lambda one: own.get(one) or broker.catalog.machine_of(one))


def _key_source(config: NodeConfig) -> KeySource | None:
    return KeySource.of(config.encryption_key_file, config.encryption_key_command)


def _has_every_feature(broker: Broker) -> bool:
    has_leader = broker.cluster.leader_of(CONTROLLER_GROUP_ID) is not None
    return has_leader and broker.catalog.counters.machine_version >= features.MACHINE_VERSION


async def _raise_format_after_upgrade(folder: DataFolder, broker: Broker) -> None:
    await broker.controller.await_served_version()
    folder.raise_encrypted_format()


async def _open_folder(config: NodeConfig, supervision: Supervision | None) -> DataFolder:
    source = _key_source(config)
    return DataFolder.open(
        config.data_dir,
        node_id=config.node_id,
        lock=supervision.lock if supervision and not config.worker else None,
        keyring=await source.fetch() if source else None,
        limits=FolderLimits(
            disk_free_bytes_min=config.disk_free_bytes_min,
            ballast_bytes=config.disk_ballast_bytes,
        ),
        settings=EngineSettings(
            write_buffer_bytes=config.write_buffer_bytes,
            block_cache_bytes=config.block_cache_bytes,
        ),
    )


def remote_store_of(config: NodeConfig) -> RemoteStore | None:
    """Returns None without the setting `remote_store`. It sends no request."""
    if not (location := config.remote_store):
        return None
    endpoint = config.remote_store_endpoint or None
    ca_file = config.remote_store_ca_file
    return ThreadedStore(location, partial(open_remote_store, location, endpoint, ca_file))
