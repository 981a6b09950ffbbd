"""Keeps a node from routing by a topology older than a change that has been acknowledged.

A node routes only while it has a lease from the controller's leader. To get one, it must catch up
with everything that was committed before it asked. A change is acknowledged when every holder of
a lease has either applied it or lost the lease. A lease outlasts an election, so publishing
continues meanwhile, and a dead node delays changes only until its lease ends. A node that stops
on purpose returns its lease, and delays nothing.

Publishers call `is_current` or `catch_up` before they route. A request that changes the topology
calls `spread` before it answers.

Four calls between nodes implement this:

    _LEASE          A node asks the leader for a lease, and learns which catalog version it needs.
    _RETURN         A stopping node tells the leader that it routes no more.
    _SPREAD         The node that has made a change asks the leader to wait for all holders.
    _AWAIT_VERSION  The leader asks a holder to answer once it has applied a catalog version.

A node that is cut off from the controller still sends to the replicated queues and topics that a
message names, because that involves no binding.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, ControllerUnavailable, PeerError, PeerMethod, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup
from cluster.withdrawal import DISK_HANGS
from node.base.background.rounds import SharedRounds
from node.base.background.timing import QUICK_RETRY_S, poll_until, retry, wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.v1.routing_pb2 import RoutingLeaseRequest, RoutingLeaseReturn, TopologyVersion

# All nodes must agree on this.
LEASE_S = 3.0
# Others count a lease as longer than its holder does, because clocks run at different rates.
_GRANTED_LEASE_S = LEASE_S + 0.1
RENEW_EVERY_S = 0.25
# A node that has not routed for so long lets its lease end.
IDLE_S = 300.0
_ATTEMPT_TIMEOUT_S = 1.0

_LEASE = peer_method("routing.lease", RoutingLeaseRequest, TopologyVersion)
_RETURN = peer_method("routing.return", RoutingLeaseReturn, Empty)
_SPREAD = peer_method("routing.spread", Empty, TopologyVersion)
_AWAIT_VERSION = peer_method("routing.shows", TopologyVersion, Empty)


class TopologyBarrier:
    """Holds this node's lease, and grants those of all nodes while it leads the controller.

    `is_cut_off` is true from the time that `join` has waited in vain until the next lease.
    `before_first_lease` fetches the part of the topology that is not in the catalog.
    """

    def __init__(
        self, cluster: Cluster, tasks: TaskGroup, before_first_lease: Callable[[], Awaitable[None]]
    ) -> None:
        self.is_cut_off = False
        self._cluster = cluster
        self._before_first_lease = before_first_lease
        self._now = asyncio.get_running_loop().time
        self._started_at_ms = cluster.platform.clock.wall_ms()
        self._has_stopped = False
        self._valid_until = -math.inf  # the end of this node's lease
        self._used_at = -math.inf  # the latest call of `is_current`
        self._is_wanted = asyncio.Event()  # The lease is renewed while this is set.
        self._renewed = asyncio.Event()
        self._spread_version = 0  # No node routes by an older catalog.
        self._spreads = SharedRounds(tasks, "spread", self._spread)
        self._granted_at: dict[tuple[int, int], float] = {}  # by node and `started_at_ms`
        self._returns: dict[int, RoutingLeaseReturn] = {}  # the latest of each node
        # Earlier leaders may have granted a lease to any node until this time.
        self._leader_changed_at = self._now()
        cluster.watch_leaders(self._leader_changed)
        cluster.calls.serve(_LEASE, self._grant)
        cluster.calls.serve(_RETURN, self._take_back)
        cluster.calls.serve(_SPREAD, self._await_holders)
        cluster.calls.serve(_AWAIT_VERSION, self._await_version)
        tasks.start(self._renew(), name="routing lease")

    def is_current(self) -> bool:
        """Returns whether this node's catalog has every change for which `spread` has returned."""
        self._used_at = self._now()
        return self._used_at < self._valid_until

    async def catch_up(self, deadline: Deadline) -> None:
        """Returns when `is_current` is true. Raises RequestRefused: NO_LEADER at the deadline, and
        NODE_DRAINING after `stop`."""
        try:
            async with asyncio.timeout_at(deadline.at):
                while not self.is_current():
                    if self._has_stopped:
                        raise RequestRefused("NODE_DRAINING", "the node is stopping")
                    self._is_wanted.set()
                    await self._renewed.wait()
        except TimeoutError:
            text = "this node cannot route, because it has no contact with the controller's leader"
            raise RequestRefused("NO_LEADER", text) from None

    async def join(self) -> None:
        """Makes `spread` wait for this node while it has contact with the controller's leader.

        Unlike `catch_up`, this never fails. It waits briefly, and not at all while `is_cut_off`.
        """
        if not (self.is_current() or self.is_cut_off):
            with suppress(RequestRefused):
                await self.catch_up(Deadline(_ATTEMPT_TIMEOUT_S))
            self.is_cut_off = not self.is_current()

    async def spread(self) -> None:
        """Returns when no node routes by an older catalog than this one's, within about LEASE_S."""
        catalog = self._cluster.catalog
        version = catalog.version
        if version <= self._spread_version:
            return
        # After this time, every lease is younger than the change, whether or not a leader answers.
        ask = partial(self._spreads.ask, version)
        await wait_at_most(_GRANTED_LEASE_S, retry(ask, on=PeerError, pause_s=QUICK_RETRY_S))
        self._spread_version = max(self._spread_version, version)

    async def stop(self, *, within_s: float) -> None:
        """Gives up routing and tells the leader. The task that renews the lease must have ended."""
        cluster = self._cluster
        self._has_stopped = True
        self._valid_until = -math.inf
        self._renewed.set()
        deadline = Deadline(within_s)
        await poll_until(self._is_leader_settled, QUICK_RETRY_S, deadline)
        leadership = cluster.leader_of(CONTROLLER_GROUP_ID)
        if leadership is not None and deadline.left_s():
            leader_id, term = leadership
            request = RoutingLeaseReturn(
                node_id=cluster.node_id, started_at_ms=self._started_at_ms, term=term
            )
            await cluster.calls.try_ask(leader_id, _RETURN, request, deadline.left_s())

    def _is_leader_settled(self) -> bool:
        """Returns False while this machine is about to hand the controller over, perhaps from
        another worker. The next leader would not know of a return."""
        cluster = self._cluster
        machine_of = cluster.catalog.machine_of
        here = machine_of(cluster.node_id)
        elsewhere = [node_id for node_id in cluster.peers if machine_of(node_id) != here]
        is_led_elsewhere = cluster.controller.leader_node in elsewhere
        return is_led_elsewhere or not cluster.possible_leaders(elsewhere)

    async def _spread(self, versions: Sequence[int]) -> Sequence[int]:
        """Makes one request to the leader for all concurrent callers of `spread`."""
        if max(versions) > self._spread_version:
            spread = await self._ask_leader(_SPREAD, Empty(), LEASE_S)
            self._spread_version = max(self._spread_version, spread.version)
        return versions

    async def _renew(self) -> NoReturn:
        while True:
            if self._now() - self._used_at > IDLE_S:
                self._is_wanted.clear()
            await self._is_wanted.wait()
            await retry(self._take_lease, on=PeerError, pause_s=QUICK_RETRY_S)
            self._renewed.set()  # This wakes only the callers that are waiting now.
            self._renewed.clear()
            await asyncio.sleep(RENEW_EVERY_S)

    async def _take_lease(self) -> None:
        if self._cluster.disk.hangs:  # Changes would wait for a node that cannot apply them.
            raise PeerError("RETRY", DISK_HANGS)
        asked_at = self._now()
        request = RoutingLeaseRequest(
            node_id=self._cluster.node_id, started_at_ms=self._started_at_ms
        )
        committed = await self._ask_leader(_LEASE, request, _ATTEMPT_TIMEOUT_S)
        leader_of = partial(self._cluster.leader_of, CONTROLLER_GROUP_ID)
        granted_by = leader_of()
        # Every request extends the time for which changes wait for this node. One that cannot apply
        # the catalog therefore does not ask the same leader again until it has.
        await retry(
            partial(self._await_version, committed),
            on=PeerError,
            when=lambda _error: leader_of() == granted_by,
            pause_s=QUICK_RETRY_S,
        )
        if self._valid_until == -math.inf:
            await self._before_first_lease()
        self._valid_until = asked_at + LEASE_S
        self.is_cut_off = False

    async def _ask_leader[Q, R](self, method: PeerMethod[Q, R], request: Q, wait_s: float) -> R:
        leadership = self._cluster.leader_of(CONTROLLER_GROUP_ID)
        if leadership is None:
            raise PeerError("NO_LEADER", "the controller has no leader")
        leader_id = leadership[0]
        return await self._cluster.calls.ask_member(leader_id, method, request, wait_s)

    async def _await_version(self, wanted: TopologyVersion) -> Empty:
        try:
            async with asyncio.timeout(LEASE_S):
                await self._cluster.controller.shows(wanted.version)
        except TimeoutError:
            raise PeerError("RETRY", f"catalog version {wanted.version} has not arrived") from None
        return Empty()

    # --- on the controller's leader --------------------------------------------------------------

    def _leader_changed(self, group_id: int) -> None:
        if group_id == CONTROLLER_GROUP_ID:
            self._leader_changed_at = self._now()

    async def _grant(self, request: RoutingLeaseRequest) -> TopologyVersion:
        # This comes first: a change then either waits for the lease, or is in its version.
        self._granted_at[request.node_id, request.started_at_ms] = self._now()
        return await self._committed_version()

    async def _take_back(self, request: RoutingLeaseReturn) -> Empty:
        self._returns[request.node_id] = request
        return Empty()

    async def _await_holders(self, _request: Empty) -> TopologyVersion:
        """Waits until each holder of a lease has the committed catalog, or its lease has ended."""
        committed = await self._committed_version()
        ends_at = self._lease_ends()

        async def await_holder(node_id: int) -> None:
            ask = partial(
                self._cluster.calls.ask,
                node_id,
                _AWAIT_VERSION,
                committed,
                timeout_s=_ATTEMPT_TIMEOUT_S,
            )

            def has_lease(_error: PeerError) -> bool:
                return node_id in self._lease_ends()

            with suppress(TimeoutError, PeerError):
                async with asyncio.timeout_at(ends_at[node_id]):
                    await retry(ask, on=PeerError, when=has_lease, pause_s=QUICK_RETRY_S)

        await ask_all(list(ends_at), await_holder)
        return committed

    def _lease_ends(self) -> dict[int, float]:
        """Returns each other node that may hold a lease, with the time by which it has ended."""
        cluster = self._cluster
        granted_at = {}
        for node_id in cluster.peers:
            returned = self._returns.get(node_id)
            leadership = cluster.leader_of(CONTROLLER_GROUP_ID)
            if returned is None or leadership != (cluster.node_id, returned.term):
                granted_at[node_id] = self._leader_changed_at
        for (node_id, started_at_ms), at in self._granted_at.items():
            returned = self._returns.get(node_id)
            if returned is None or returned.started_at_ms != started_at_ms:
                granted_at[node_id] = max(at, granted_at.get(node_id, at))
        return {
            node_id: at + _GRANTED_LEASE_S
            for node_id, at in granted_at.items()
            if node_id != cluster.node_id and at + _GRANTED_LEASE_S > self._now()
        }

    async def _committed_version(self) -> TopologyVersion:
        """Raises PeerError unless a majority confirms that this node leads the controller."""
        cluster = self._cluster
        leadership = cluster.leader_of(CONTROLLER_GROUP_ID)
        if leadership is not None and leadership[0] == cluster.node_id:
            with suppress(ControllerUnavailable):
                await cluster.controller.refresh(timeout_ms=int(_ATTEMPT_TIMEOUT_S * 1000))
                if cluster.leader_of(CONTROLLER_GROUP_ID) == leadership:
                    return TopologyVersion(version=cluster.catalog.version)
        raise PeerError("NOT_LEADER", "this node does not lead the controller")
