"""Passes members' addresses and replicas from the catalog to the host, which uses them to connect
to peers and to validate their messages."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from cluster.controller.catalog import Catalog
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.controller.tables import Changes
from cluster.host import Host
from cluster.interfaces import Peer
from cluster.machine_median import OWN

_SEEK_INTERVAL_S = 1.0


class MemberDirectory:
    """`initial_peers` maps node ids to the addresses in this node's settings."""

    def __init__(self, host: Host, catalog: Catalog, initial_peers: Mapping[int, str]) -> None:
        self._host = host
        self._catalog = catalog
        self._initial_peers = initial_peers
        self.known: dict[int, str] = {}  # the address in use for each node
        self._leaving: dict[int, None] = {}  # former members that are not forgotten yet
        self._machines = host.peers.machines = host.time.machines

    def set_peer(self, node_id: int, endpoint: str) -> None:
        """Sets the address of a node."""
        host = self._host
        if node_id != host.node_id:
            host.peers.set_node(node_id)
            host.transport.set_peer(node_id, endpoint)
            self.known[node_id] = endpoint

    def _forget(self, node_id: int) -> None:
        self._host.peers.forget_node(node_id)
        self._host.transport.set_peer(node_id, None)
        self.known.pop(node_id, None)

    def follow(self, changes: Changes) -> None:
        """Applies a catalog change. It runs within a turn, so it must be synchronous and fast."""
        self._follow_replicas(changes)
        self._follow_members(changes)
        if self._leaving:
            self._forget_former_members()

    def _follow_replicas(self, changes: Changes) -> None:
        catalog, peers = self._catalog, self._host.peers
        groups = catalog.groups() if changes.everything else map(catalog.group, changes.groups)
        for row in groups:
            if row is None:
                continue
            for replica in row.replicas:
                peers.set_replica(row.group_id, replica.replica_id, replica.node_id)
        known = peers.groups if changes.everything and catalog.cluster_id else changes.groups
        for group_id in known:
            if catalog.group(group_id) is None:
                peers.group_gone(group_id)

    def _follow_members(self, changes: Changes) -> None:
        catalog = self._catalog
        members = [member.node_id for member in catalog.members()]
        for node_id in members if changes.everything else changes.nodes:
            self._note_machine(node_id)
            if changes.everything and node_id in self._initial_peers:
                continue  # a restored catalog may be older than the current settings
            member = catalog.member(node_id)
            if member is None:
                self._leaving[node_id] = None
            else:
                self.set_peer(node_id, member.peer_endpoint)

    def _note_machine(self, node_id: int) -> None:
        """Tells the medians of clocks which members share a machine."""
        machine_id = self._catalog.machine_of(node_id)
        if machine_id == node_id:
            self._machines.pop(node_id, None)
        else:
            self._machines[node_id] = machine_id
            self._machines[OWN] = self._catalog.machine_of(self._host.node_id)

    def _forget_former_members(self) -> None:
        """Forgets former members that no local Raft configuration includes any more.

        Until then they count in their groups' quorums, and the controller group has to inform them
        of their removal.
        """
        host = self._host
        needed = {
            host.peers.node_of(replica_id)
            for group in host.groups.values()
            for replica_id in group.configuration.members()
        }
        for node_id in [node_id for node_id in self._leaving if node_id not in needed]:
            del self._leaving[node_id]
            if self._catalog.member(node_id) is None:
                self._forget(node_id)

    def meet(self, peer: Peer) -> None:
        """Handles a message from an unknown node, or from one that announces a different address.

        A node missing from the local catalog has just joined, or joined while this node was down.
        It may be the very node that has to supply the catalog updates, which it can do only if it
        receives replies. A node that moved may still have its old address in the settings.

        An address that works is kept, because the message may come from an older process.
        """
        if not peer.endpoint or self._catalog.is_gone(peer.node_id, peer.incarnation):
            return
        if peer.node_id not in self.known or self._host.transport.trouble(peer.node_id):
            self.set_peer(peer.node_id, peer.endpoint)

    async def seek_unreached(self) -> None:
        """Tries the catalog's address for each unreachable member. Runs until cancelled.

        Two nodes that moved, and that each start with the other's old address, never hear from each
        other, but both register their new addresses. While the controller has no leader, the
        catalog may be older than the settings, so the two addresses are tried alternately.
        """
        host = self._host
        while True:
            await asyncio.sleep(_SEEK_INTERVAL_S)
            is_led = host.peers.leader_of(CONTROLLER_GROUP_ID) is not None
            for member in self._catalog.members():
                node_id, endpoint = member.node_id, member.peer_endpoint
                if host.transport.trouble(node_id) is None:
                    continue
                if not is_led and self.known.get(node_id) == endpoint:
                    endpoint = self._initial_peers.get(node_id, endpoint)
                self.set_peer(node_id, endpoint)
