"""Runs a node's services in a worker process, and keeps the supervisor informed.

Each worker is a cluster member, whose id is the node's id plus WORKER_ID_STEP times its number. It
sends its status periodically and its metrics on request. Worker 0 adds the *roster*, which tells
the supervisor which of the node's workers the cluster still has as members.
"""

from __future__ import annotations

import asyncio
import os
import socket

from cluster import worker_names
from cluster.api import ControllerAccess, ControllerUnavailable
from cluster.tasks import TaskGroup
from cluster.worker_address import WORKER_ID_STEP
from node.base import startup
from node.base.background.timing import QUICK_RETRY_S, retry
from node.protocols.http.scrapers import refusal_of
from node.server import node as server
from node.server.observability import logs
from node.server.workers import claimed_space, scheduling
from node.server.workers.channel import (
    CANNOT_CHECK_SCRAPER,
    Assignment,
    Channel,
    Failure,
    MetricsReport,
    MetricsRequest,
    NodeReadiness,
    Roster,
    ScraperRequest,
    ScraperVerdict,
    Status,
)

_REPORT_INTERVAL_S = 0.5
_STARTING_REPORT_INTERVAL_S = 0.05


async def work(end: socket.socket) -> int:
    """Serves until SIGTERM or a failure, and returns the exit code."""
    channel = await Channel.open(end)
    assignment = await channel.receive()
    if not isinstance(assignment, Assignment):
        return startup.EXIT_FAILED
    config = assignment.config
    logs.configure(
        node_id=config.machine_id,
        worker=config.worker,
        log_format=config.log_format,
        log_level=config.log_level,
    )
    # Log lines and errors show a member id as a node and a worker. Until there is a catalog, only
    # the members of this node can be resolved.
    node_id = config.machine_id
    worker_names.resolve_with(
        lambda member: node_id if member % WORKER_ID_STEP == node_id else member
    )
    async with TaskGroup("worker") as tasks:
        link = _SupervisorLink(channel, assignment, tasks)
        tasks.start(scheduling.follow_load(), name="scheduling")
        try:
            return await server.run(config, link)
        except startup.StartupError as error:
            message = worker_names.name_workers(str(error))
            channel.send(Failure(type(error)(message)))  # The type determines the exit code.
            return error.exit_code
        finally:
            link.close()
            tasks.cancel()


class _SupervisorLink:
    """A worker's end of its connection to the supervisor. Implements `server.Supervision`."""

    def __init__(self, channel: Channel, assignment: Assignment, tasks: TaskGroup) -> None:
        self.is_retiring = assignment.is_retiring
        self.lock = assignment.lock_descriptor
        self.tls_identity = assignment.tls_identity
        self.claimed = claimed_space.totals_of(
            assignment.space_descriptor, assignment.config.worker
        )
        self._channel = channel
        self._config = assignment.config
        self._tasks = tasks
        self._node: server.Node | None = None
        self._is_node_ready = False  # The supervisor's verdict on all workers together.
        self._is_catalog_current = False  # Only worker 0 sets this, in `_refresh`.
        self._refreshing: asyncio.Task[None] | None = None
        self._peers = socket.socket(fileno=assignment.peers_descriptor)
        self._peers.setblocking(False)
        asyncio.get_running_loop().add_reader(self._peers, self._take_peer)
        tasks.start(self._answer(), name="answer")
        tasks.start(self._report(), name="report")

    def attach(self, node: server.Node | None) -> None:
        """Sets the Node to report on. It changes when the worker restarts within its process."""
        self._node = node
        self._is_catalog_current = False
        if self._refreshing is not None:
            self._refreshing.cancel()

    def is_node_ready(self) -> bool:
        return self._is_node_ready

    async def await_catalog(self, node: server.Node) -> None:
        """Waits until the catalog lists this worker. Worker 0 only starts to refresh its copy."""
        broker = node.broker
        assert broker is not None
        if self._config.worker == 0:
            self._refreshing = self._tasks.start(self._refresh(broker.controller), name="refresh")
            return
        # Clients cannot avoid a worker that shares the port, so a new one needs the catalog first.
        while not broker.catalog.is_current(broker.me.node_id, broker.me.incarnation):
            await broker.controller.shows(broker.catalog.counters.version + 1)

    async def _refresh(self, controller: ControllerAccess) -> None:
        """Withholds the roster until the catalog is no longer that of an earlier run."""
        await controller.shows(1)  # This waits for the first version of the catalog.
        await retry(controller.refresh, on=ControllerUnavailable, pause_s=QUICK_RETRY_S)
        self._is_catalog_current = True

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._peers)
        self._peers.close()
        self._channel.close()

    def _take_peer(self) -> None:
        """Adopts a peer connection that the supervisor has accepted and passed on."""
        try:
            # A message is one byte with one descriptor.
            data, descriptors, _, _ = socket.recv_fds(self._peers, 1, 1)
        except BlockingIOError:
            return
        if not data:  # The supervisor has died.
            asyncio.get_running_loop().remove_reader(self._peers)
        for descriptor in descriptors:
            connection = socket.socket(fileno=descriptor)
            if self._node is not None and self._node.peer_server is not None:
                self._node.peer_server.adopt(connection)
            else:
                connection.close()

    async def _answer(self) -> None:
        while (message := await self._channel.receive()) is not None:
            if isinstance(message, NodeReadiness) and message.is_ready != self._is_node_ready:
                self._is_node_ready = message.is_ready
                if self._node is not None:
                    await self._node.health.publish()
            elif isinstance(message, MetricsRequest):
                families = [] if self._node is None else await self._node.metric_families()
                self._channel.send(MetricsReport(families))
            elif isinstance(message, ScraperRequest):
                self._tasks.start(self._check_scraper(message), name="scraper")
        # The supervisor has died. This covers the cases in which the kernel sends no signal.
        os._exit(startup.EXIT_FAILED)

    async def _check_scraper(self, request: ScraperRequest) -> None:
        if self._node is None or self._node.services is None:
            self._channel.send(ScraperVerdict(request.number, CANNOT_CHECK_SCRAPER))
            return
        refusal = await refusal_of(self._node.services.api.callers, request.scraper)
        self._channel.send(ScraperVerdict(request.number, refusal))

    async def _report(self) -> None:
        while True:
            self._channel.send(self._status())
            await asyncio.sleep(
                _REPORT_INTERVAL_S if self._is_node_ready else _STARTING_REPORT_INTERVAL_S
            )

    def _status(self) -> Status:
        if (node := self._node) is None:
            return Status()
        accepts_peers = node.peer_server is not None
        return Status(accepts_peers, node.health.is_ready, self._roster(node), node.health.awaited)

    def _roster(self, node: server.Node) -> Roster | None:
        """Reads this node's workers from the catalog. Returns None unless this is worker 0, and
        it is a ready member with a current catalog."""
        if not (self._is_catalog_current and node.health.is_ready and node.broker and node.folder):
            return None
        catalog = node.broker.catalog
        node_id = self._config.node_id
        me = catalog.member(node_id)
        if me is None or me.incarnation != node.folder.incarnation:
            return None
        node.folder.admit_workers()
        removed: dict[int, frozenset[str]] = {}  # The removed incarnations of each worker number.
        for gone in catalog.gone_members():
            if gone.removed and gone.parent_id == node_id:
                worker = gone.node_id // WORKER_ID_STEP
                removed[worker] = removed.get(worker, frozenset()) | {gone.incarnation}
        members = frozenset(
            member.node_id // WORKER_ID_STEP
            for member in catalog.members()
            if member.parent_id == node_id
        )
        return Roster(catalog.cluster_id, members, removed)
