"""Admits one process at a time as a given node.

A copy of a data directory has the node's id, incarnation and replica ids. If the copy and the
original both ran as that node, they would vote twice and acknowledge different logs. The files
cannot show which is which, because a node that has moved to another machine is a copy too. The
difference is that its predecessor has stopped.

A node therefore examines each process that it has not admitted yet, before it reads any request:

    another process of that node answers at the node's address    -> refuse it as a duplicate
    another process is still heard, but does not answer           -> refuse it for now
    it has a new address, and data from before the last start
        of the process that was admitted                          -> refuse it as a duplicate
    it is a worker at a new address, where worker 0 is not yet    -> refuse it for now
    its data lacks a run that this node has seen (runs.py)        -> refuse it as restored
    otherwise                                                     -> admit it

For example, node 3 runs at 10.0.0.3 and its clone starts at 10.0.0.9. Node 1 greets 10.0.0.3, gets
an answer with another boot id, and refuses the clone. Had node 3 moved, nobody would have answered.

Only an answer proves that a process runs, since messages may have been sent before it ended.
duplicates.py has the side of the process that is refused.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from cachetools import FIFOCache

from cluster.addresses import split_host_port
from cluster.controller.catalog import Catalog
from cluster.founding import GREET, REGISTER
from cluster.host import Host
from cluster.identity import DUPLICATE_NODE, RESTORED_NODE, Identity
from cluster.interfaces import Peer, PeerError
from cluster.member_directory import MemberDirectory
from cluster.runs import Runs
from cluster.v1 import calls_pb2 as pb
from cluster.worker_address import certified_id, split_endpoint

logger = logging.getLogger(__name__)

REPORTED_FOR_S = 600.0  # after the last attempt of a duplicate, which normally exits at once
_GREET_TIMEOUT_S = 0.5
# For an address that was unreachable a moment ago. A node that has moved may wait this long.
_RECHECK_TIMEOUT_S = 0.1
_DUPLICATES_MAX = 100


@dataclass(slots=True)
class _Duplicate:
    """A process that was refused. `reason` is sent to it, and `warning` is for the operator."""

    reason: str
    warning: str
    refused_at: float


class Admission:
    """`initial_peers` maps node ids to the addresses in this node's settings."""

    def __init__(
        self,
        identity: Identity,
        host: Host,
        catalog: Catalog,
        directory: MemberDirectory,
        initial_peers: Mapping[int, str],
        runs: Runs,
    ) -> None:
        self._runs = runs
        self._identity = identity
        self._host = host
        self._catalog = catalog
        self._directory = directory
        self._initial_peers = initial_peers
        self._admitted: dict[int, Peer] = {}  # by node id
        self._examining: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._duplicates = FIFOCache[str, _Duplicate](_DUPLICATES_MAX)  # by boot id

    async def admit(self, peer: Peer, source: str, method: str) -> None:
        """Implements cluster.interfaces.Receiver.admit."""
        if method == GREET.name or self._admitted.get(peer.node_id) == peer:
            return
        if self._is_replaced(peer):
            if method == REGISTER.name:
                return  # The reply tells it to stop.
            raise PeerError("REPLACED", f"node {peer.node_id} has rejoined with other data")
        async with self._examining[peer.node_id]:
            if reason := await self._examine(peer):
                self._note_duplicate(peer, source, reason)
                raise PeerError(DUPLICATE_NODE, reason)
            if self._runs.is_restored(peer):
                raise PeerError(RESTORED_NODE, self._restored_text(peer))
            self._runs.note_admitted(peer)
            self._admitted[peer.node_id] = peer

    def has_admitted_at(self, node_id: int, endpoint: str) -> bool:
        """Returns whether the node's latest process that this one has admitted has that address."""
        admitted = self._admitted.get(node_id)
        return admitted is not None and admitted.endpoint == endpoint

    def warnings(self) -> list[str]:
        """Describes the duplicates that were refused lately."""
        since = asyncio.get_running_loop().time() - REPORTED_FOR_S
        recent = (one.warning for one in self._duplicates.values() if one.refused_at > since)
        return list(dict.fromkeys(recent))

    def _restored_text(self, peer: Peer) -> str:
        machine_of = self._catalog.machine_of
        return (
            f"node {machine_of(peer.node_id)} has been restored from a copy of its data: node"
            f" {machine_of(self._identity.node_id)} has seen it run since the copy was made"
        )

    def _is_replaced(self, peer: Peer) -> bool:
        has_successor = self._catalog.member(peer.node_id) is not None
        return has_successor and self._catalog.is_gone(peer.node_id, peer.incarnation)

    async def _examine(self, peer: Peer) -> str:
        """Returns why the process is a duplicate, or "" if it is not. Raises PeerError if that
        cannot be decided yet."""
        admitted = self._admitted.get(peer.node_id)
        if admitted == peer:
            return ""  # on another connection, while this one waited
        if admitted is not None and admitted.incarnation != peer.incarnation:
            admitted = None  # Registration decides whether an empty node may replace it.
        addresses = self._addresses(peer, admitted)
        greetings = await asyncio.gather(*(self._greet(peer, address) for address in addresses))
        answers = [greeting for greeting in greetings if greeting is not None]
        for answer in answers:
            if answer.boot_id != peer.boot_id:
                address, _ = split_endpoint(answer.member.peer_endpoint)
                return f"that node is running at {address}"
        if answers:
            return ""
        if admitted is not None and self._host.peers.is_alive(peer.node_id):
            raise PeerError("BUSY", f"another process of node {peer.node_id} was heard just now")
        return self._examine_successor(peer, admitted)

    def _examine_successor(self, peer: Peer, admitted: Peer | None) -> str:
        """Recognizes a copy while the original is down, for example during a restart. Raises
        PeerError if the process must wait for its worker 0."""
        if peer.endpoint == self._registered_address(peer):
            return ""
        machine_id = certified_id(peer.node_id, peer.endpoint)
        machine_address, _ = split_endpoint(peer.endpoint)
        if machine_address == self._initial_peers.get(machine_id):
            return ""
        if machine_id != peer.node_id:
            # A copy stops with its first refusal, so only worker 0 is sure to have stored one.
            first = self._admitted.get(machine_id)
            if first is None or first.endpoint != machine_address:
                raise PeerError("BUSY", f"worker 0 of node {machine_id} is not at this address")
            return ""
        if peer.boot_id in self._duplicates:
            return self._duplicates[peer.boot_id].reason
        if admitted is not None and 0 < peer.run.starts <= admitted.run.starts:
            address, _ = split_endpoint(admitted.endpoint)
            return f"that node has run at {address} since this data was copied"
        return ""

    def _registered_address(self, peer: Peer) -> str:
        member = self._catalog.member(peer.node_id)
        if member is None:
            return self._initial_peers.get(peer.node_id, peer.endpoint)
        return member.peer_endpoint

    def _addresses(self, peer: Peer, admitted: Peer | None) -> list[str]:
        """Returns where the node may be running. It may have moved without registering yet."""
        registered = self._registered_address(peer)
        if admitted is None or admitted.endpoint == registered:
            return [registered]
        return [admitted.endpoint, registered]

    async def _greet(self, peer: Peer, address: str) -> pb.GreetResponse | None:
        """Returns the answer of the process at `address`, if that has the peer's identity."""
        is_linked = self._directory.known.get(peer.node_id) == address
        is_unreachable = is_linked and self._host.transport.trouble(peer.node_id) is not None
        request = pb.GreetRequest(cluster_id=self._identity.cluster_id)
        try:
            # An open connection still leads to the original after a copy has taken its DNS name.
            greeting = await self._host.calls.ask(
                peer.node_id,
                GREET,
                request,
                timeout_s=_RECHECK_TIMEOUT_S if is_unreachable else _GREET_TIMEOUT_S,
                endpoint="" if is_linked else address,
            )
        except PeerError:
            return None
        return greeting if greeting.member.incarnation == peer.incarnation else None

    def _note_duplicate(self, peer: Peer, source: str, reason: str) -> None:
        node_id = self._catalog.machine_of(peer.node_id)
        address, _ = split_endpoint(peer.endpoint)
        trait = f"the peer port {split_host_port(address)[1]}"
        if peer.endpoint == self._registered_address(peer):
            trait = "the same peer_advertise"
        warning = (
            f"refused a second process as node {node_id}, because {reason}. The second process"
            f" is on {source}, with {trait}. Stop it, or give it a cluster_label"
        )
        if self._duplicates.pop(peer.boot_id, None) is None:
            logger.error("%s. It advertises %s", warning, address)
        now = asyncio.get_running_loop().time()
        self._duplicates[peer.boot_id] = _Duplicate(reason, warning, now)
