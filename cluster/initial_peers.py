"""Checks that this node's data belongs to the cluster that its settings name.

The data directory alone cannot show this: it may have been copied or mounted from a node with the
same id in another cluster. This node would then continue that cluster, perhaps alone, and accept
records meant for the configured one.

The responses of the initial peers decide:

    one of them is in this node's cluster                     -> correct
    none answers, or only empty nodes do                      -> unknown; ask again later
    another cluster answers at the address of a peer
        that was never a member of this node's cluster        -> wrong directory or wrong peers
        that is or was a member                               -> the address is out of date
    another cluster answers at every address, and the local
    catalog is empty or has this node at another address too  -> wrong directory or wrong peers
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from cluster.calls import PeerCalls
from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.errors import ControllerUnavailable
from cluster.founding import GREET
from cluster.interfaces import PeerError
from cluster.registration import NotAMember
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_GREET_TIMEOUT_S = 1.0  # no client is served during the wait
_REFRESH_TIMEOUT_MS = 5_000
_PAUSE_S = 2.0


class InitialPeers:
    """`peers` maps node ids to peer endpoints, including this node's."""

    def __init__(
        self,
        *,
        me: c.Announcement,
        peers: Mapping[int, str],
        calls: PeerCalls,
        controller: ControllerAccess,
    ) -> None:
        self._me = me
        self._peers = {n: endpoint for n, endpoint in sorted(peers.items()) if n != me.node_id}
        self._calls = calls
        self._controller = controller
        self._outdated: dict[int, None] = {}  # peers whose stale addresses have been logged

    async def check(self) -> bool:
        """Greets the peers once and returns whether any is in this node's cluster. Raises
        NotAMember if this node's data belongs to a different cluster."""
        ours, foreign = list[int](), dict[int, str]()

        async def greet(node_id: int, endpoint: str) -> None:
            try:
                greeting = await self._calls.ask(
                    0, GREET, pb.GreetRequest(), timeout_s=_GREET_TIMEOUT_S, endpoint=endpoint
                )
            except PeerError as error:
                if error.code == "WRONG_CLUSTER":
                    foreign[node_id] = endpoint
                return
            if greeting.has_cluster:
                ours.append(node_id)
                asking.cancel()  # no need to wait for the others

        async with TaskGroup("initial-peers") as asking:
            for node_id, endpoint in self._peers.items():
                asking.start(greet(node_id, endpoint), name=f"greet-{node_id}")
        if foreign and not ours:
            await self._check_foreign_peers(foreign)
        return bool(ours) or not self._peers

    async def watch(self, failed: Callable[[BaseException], None]) -> None:
        """Repeats the check, since peers that were down may answer later. Returns once it succeeds,
        or after passing NotAMember to `failed`."""
        while True:
            await asyncio.sleep(_PAUSE_S)
            try:
                if await self.check():
                    return
            except NotAMember as error:
                failed(error)
                return

    async def _check_foreign_peers(self, foreign: Mapping[int, str]) -> None:
        """Raises NotAMember if the foreign peers show a mismatch, and otherwise logs them."""
        catalog = self._controller.catalog
        mismatched: list[int] = []
        try:
            # A stale catalog may lack a member that has since joined and moved.
            await self._controller.refresh(timeout_ms=_REFRESH_TIMEOUT_MS)
            mismatched = [node_id for node_id in sorted(foreign) if not catalog.was_member(node_id)]
        except ControllerUnavailable:
            pass
        if not mismatched and len(foreign) == len(self._peers):
            here = catalog.member(self._me.node_id)
            if not catalog.cluster_id or (here and here.peer_endpoint != self._me.peer_endpoint):
                mismatched = sorted(foreign)
        if mismatched:
            who = ", ".join(f"node {node_id} at {foreign[node_id]}" for node_id in mismatched)
            raise NotAMember(
                f"these data are of another cluster than {who}, named in `peers`. Set data_dir to"
                " this node's own folder, or correct `peers`"
            )
        for node_id, endpoint in foreign.items():
            if node_id not in self._outdated:
                self._outdated[node_id] = None
                logger.warning(
                    "correct `peers`: node %d is not at %s, where a node of another cluster is now",
                    node_id,
                    endpoint,
                )
