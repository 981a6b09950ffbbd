"""Tells which nodes Kafka clients can be sent to, and at which addresses."""

from __future__ import annotations

from typing import NamedTuple

from node.api.broker import BrokerApi
from node.protocols.kafka.options import KafkaOptions


class BrokerAddress(NamedTuple):
    """Locates the Kafka port of a node."""

    node_id: int
    host: str
    port: int
    rack: str | None


class KafkaBrokers:
    """Lists the live nodes that have a Kafka port."""

    def __init__(self, api: BrokerApi, options: KafkaOptions) -> None:
        self._api = api
        self._options = options

    def live(self) -> dict[int, BrokerAddress]:
        """Returns the addresses by node id, in ascending order. This node is always included."""
        found = {}
        own_id = self._options.node_id
        nodes = {own_id: ("", ""), **self._api.topology.listeners("kafka")}
        for node_id, (endpoint, zone) in sorted(nodes.items()):
            # The catalog learns this node's address up to a second after it has started.
            if address := self._options.advertised if node_id == own_id else endpoint:
                host, _, port = address.rpartition(":")
                found[node_id] = BrokerAddress(node_id, host.strip("[]"), int(port), zone or None)
        return found
