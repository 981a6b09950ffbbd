"""Lets a cluster claim the node that answers at the address of one of its members.

An empty node knows only its configured peers. If those name no other member, as on the first node
of a cluster that has grown, it would found a second cluster. The members therefore send a claim to
every node that refuses their Raft stream at a member's address. What the receiver does depends on
its state:

    it has no cluster                                    -> it joins the claimant's cluster
    it founded one alone at this address, and is alone   -> it stops with MistakenFounding
    it belongs to any other cluster                      -> it reports that cluster and continues

Claims follow the catalog and not the settings, whose `peers` may name nodes removed long ago.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace

from cluster.calls import peer_method
from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.controller.model import Member
from cluster.errors import ControllerUnavailable
from cluster.founding import Founding, Membership
from cluster.host import Host
from cluster.identity import CLAIM_METHOD
from cluster.interfaces import PeerError, shown
from cluster.registration import NotAMember
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_CLAIM = peer_method(CLAIM_METHOD, pb.ClaimRequest, pb.Occupant)
_TIMEOUT_S = 3.0
_LOCAL_TIMEOUT_MS = 1_000  # for each of the two steps of giving way
_IDLE_INTERVAL_S = 1.0
_WATCH_INTERVAL_S = 0.1  # while a member is unreachable; well below founding_wait_ms
_REPEAT_S = 0.5


class MistakenFounding(NotAMember):
    """This node founded a cluster although it had been a member of cluster `claimed_by`.

    If `is_unused`, clients have created nothing in the new cluster, so it can be abandoned.
    """

    def __init__(self, claimed_by: str, *, is_unused: bool) -> None:
        message = (
            f"this node founded a second cluster at the address of a member of cluster"
            f" {shown(claimed_by)}"
        )
        if not is_unused:
            message += (
                ". What clients stored here is not in that cluster. To read it, start this node"
                " with other peer and client addresses"
            )
        super().__init__(message)
        self.claimed_by = claimed_by
        self.is_unused = is_unused


class Claims:
    """Sends this node's claims and answers those of others.

    `write` stores a membership without waiting for a flush. `failed` receives MistakenFounding.
    """

    def __init__(
        self,
        me: c.Announcement,
        host: Host,
        controller: ControllerAccess,
        founding: Founding,
        write: Callable[[Membership], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._me = me
        self._host = host
        self._controller = controller
        self._founding = founding
        self._write = write
        self._failed = failed
        self._occupants: dict[int, pb.Occupant] = {}
        self._claiming: dict[int, None] = {}
        self._lost = asyncio.Event()
        host.calls.serve(_CLAIM, self._serve)

    def occupant(self, node_id: int) -> pb.Occupant | None:
        """Returns the node that answers in place of a member, or None if none is known."""
        return self._occupants.get(node_id)

    # --- claiming --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Runs until cancelled."""
        async with TaskGroup("claims") as tasks:
            while True:
                is_quiet = True
                for member in self._controller.catalog.members():
                    node_id = member.node_id
                    if self._host.transport.trouble(node_id) is None:
                        continue
                    is_quiet = False
                    if node_id not in self._claiming and self._displaced(node_id):
                        self._claiming[node_id] = None
                        tasks.start(self._keep_claiming(node_id), name=f"claim-{node_id}")
                if is_quiet:
                    self._lost.clear()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(_IDLE_INTERVAL_S):
                            await self._lost.wait()
                await asyncio.sleep(_WATCH_INTERVAL_S)

    def peer_lost(self) -> None:
        """Starts to watch closely, because another node may soon answer at that address."""
        self._lost.set()

    def _displaced(self, node_id: int) -> Member | None:
        """Returns the member if a node outside this cluster answers in its place."""
        trouble = self._host.transport.trouble(node_id)
        if trouble is None or trouble.code != "WRONG_CLUSTER" or self._host.node_alive(node_id):
            return None
        return self._controller.catalog.member(node_id)

    async def _keep_claiming(self, node_id: int) -> None:
        try:
            while (member := self._displaced(node_id)) is not None:
                await self._claim(member)
                await asyncio.sleep(_REPEAT_S)
        finally:
            del self._claiming[node_id]
            self._occupants.pop(node_id, None)

    async def _claim(self, member: Member) -> None:
        node_id, endpoint = member.node_id, member.peer_endpoint
        cluster_id = self._controller.catalog.cluster_id
        request = pb.ClaimRequest(
            cluster_id=cluster_id, node_id=node_id, claimant_endpoint=self._me.peer_endpoint
        )
        try:
            occupant = await self._host.calls.ask(
                0, _CLAIM, request, timeout_s=_TIMEOUT_S, endpoint=endpoint
            )
        except PeerError:
            return
        if occupant.shown_cluster_id == shown(cluster_id):
            self._occupants.pop(node_id, None)  # it has joined since it refused the stream
            return
        if occupant.has_cluster and occupant != self._occupants.get(node_id):
            logger.error(
                "a node of another cluster (%s) answers at %s, the address of node %d",
                occupant.shown_cluster_id,
                endpoint,
                node_id,
            )
        self._occupants[node_id] = occupant

    # --- being claimed ---------------------------------------------------------------------------

    def check_stored_claim(self) -> None:
        """Raises MistakenFounding if an earlier run was claimed at this address, so that a restart
        does not make the second cluster available again."""
        membership = self._founding.membership
        if membership is None or not membership.claimed_by:
            return
        if membership.was_founded_alone_by(self._me):
            raise MistakenFounding(membership.claimed_by, is_unused=False)
        self._write(replace(membership, claimed_by=""))

    async def _serve(self, claim: pb.ClaimRequest) -> pb.Occupant:
        membership = self._founding.membership
        is_for_me = claim.node_id == self._me.node_id and bool(claim.cluster_id)
        if membership is None:
            if is_for_me:
                self._founding.add_claimant(claim.claimant_endpoint)
            return pb.Occupant()
        is_foreign = claim.cluster_id != membership.cluster_id
        if is_for_me and is_foreign and membership.was_founded_alone_by(self._me):
            await self._give_way(membership, claim.cluster_id)
        return pb.Occupant(has_cluster=True, shown_cluster_id=shown(membership.cluster_id))

    async def _give_way(self, membership: Membership, claimed_by: str) -> None:
        """Stops this node, unless others have joined its cluster and depend on it."""
        try:
            # A catalog that is still being replayed would look unused.
            await self._controller.refresh(timeout_ms=_LOCAL_TIMEOUT_MS)
        except ControllerUnavailable:
            return  # the claim will be repeated
        catalog = self._controller.catalog
        if len(catalog.machines()) > 1:
            return
        is_unused = catalog.is_unused
        if not is_unused:
            self._write(replace(membership, claimed_by=claimed_by))
            # Only the host may flush now. Committing any command makes it flush all earlier writes.
            with contextlib.suppress(ControllerUnavailable):
                await self._controller.propose(
                    c.RegisterMember(member=self._me), timeout_ms=_LOCAL_TIMEOUT_MS
                )
        self._failed(MistakenFounding(claimed_by, is_unused=is_unused))
