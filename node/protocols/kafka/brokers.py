"""Determines which nodes Kafka clients can be sent to, and at which addresses."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from cluster.addresses import address_of, is_loopback_host
from node.api.broker import BrokerApi
from node.base.config import ANY_HOST
from node.base.tls.certificates import is_among


class BrokerAddress(NamedTuple):
    """Locates the Kafka port of a node."""

    node_id: int
    host: str
    port: int
    rack: str | None


class KafkaBrokers:
    """Lists the nodes that have a listener. Each worker of a node is a broker of its own."""

    def __init__(
        self, api: BrokerApi, node_id: int, listener: str, advertised: str, local_host: str = ""
    ) -> None:
        """`listener` is `kafka` or `kafka:NAME`, and `advertised` is its address on this node."""
        self.listener = listener
        self._api = api
        self._node_id = node_id
        self._advertised = advertised
        self._local_host = local_host

    def reached_at(self, local_host: str) -> KafkaBrokers:
        """Returns the list for a client of this host, which replaces the host `*`."""
        return KafkaBrokers(self._api, self._node_id, self.listener, self._advertised, local_host)

    def reached_with_tls(
        self, local_host: str, server_name: str, certified_hosts: Sequence[str]
    ) -> KafkaBrokers:
        """Like `reached_at`, with a host that the client will accept the certificate for.

        A client sends no `server_name` for an IP address, and Java none for a name without a dot.
        """
        for host in (server_name, local_host):
            if host and is_among(host, certified_hosts):
                return self.reached_at(host)
        # The first listener serves the container's host, and the others serve other machines.
        prefers_loopback = self.listener == "kafka"
        hosts = [host for host in certified_hosts if not host.startswith("*")]
        hosts.sort(key=lambda host: is_loopback_host(host) != prefers_loopback)
        return self.reached_at(hosts[0] if hosts else local_host)

    def live(self) -> dict[int, BrokerAddress]:
        """Returns the reachable nodes by id, in ascending order. This one is always included."""
        return self.all(with_unreachable=False)

    def is_cut_off(self) -> bool:
        """Returns whether this node reaches no majority of the nodes."""
        topology = self._api.admin.topology
        workers = topology.listeners(self.listener)
        nodes = {topology.node_of(one.node_id) for one in workers}
        reached = {topology.node_of(one.node_id) for one in workers if one.is_reachable}
        return 2 * len(reached) <= len(nodes)

    def controller(self, brokers: Container[int]) -> int:
        """Returns where clients should send administrative requests. Every node serves them."""
        leader = self._api.admin.topology.controller
        return leader if leader in brokers else self._node_id

    def all(self, *, with_unreachable: bool = True) -> dict[int, BrokerAddress]:
        """Returns the nodes by id, in ascending order."""
        own_id = self._node_id
        own_endpoint = self._advertised
        # The catalog learns this node's address up to a second after it has started.
        found = {own_id: self._address(own_id, own_endpoint, "")}
        listeners = self._api.admin.topology.listeners(self.listener)
        for node_id, endpoint, zone, is_reachable in listeners:
            if node_id == own_id:
                found[node_id] = self._address(node_id, own_endpoint, zone)
            elif endpoint and (is_reachable or with_unreachable):
                found[node_id] = self._address(node_id, endpoint, zone)
        return dict(sorted(found.items()))

    def _address(self, node_id: int, endpoint: str, zone: str) -> BrokerAddress:
        host, port = address_of(endpoint)
        if host == ANY_HOST:
            host = self._local_host.strip("[]")
        return BrokerAddress(node_id, host, port, zone or None)
