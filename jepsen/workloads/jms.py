"""Runs the workload of queues and durable subscribers with JMS, over OpenWire and AMQP 1.0."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import ClassVar

from jepsen.clients.destinations import DestinationLink, LinkOptions
from jepsen.clients.jms import ACTIVEMQ_CLIENT, QPID_JMS, JmsClients, JmsLibrary, build_clients
from jepsen.workloads.destinations import BACKLOG, EVENTS, ORDERS, DestinationsWorkload


class JmsWorkload(DestinationsWorkload):
    library: ClassVar[JmsLibrary]
    is_jms = True
    _clients: JmsClients | None = None

    @classmethod
    def install(cls) -> None:
        build_clients()

    async def set_up(self) -> None:
        cluster = self.cluster
        log_path = cluster.nodes[1].log_path.with_stem(f"clients-{self.protocol}")
        self._clients = JmsClients(cluster.hosts, cluster.access.ca_file, log_path)
        await super().set_up()

    def close(self) -> None:
        if self._clients is not None:
            self._clients.close()

    def link(self, host: str, options: LinkOptions) -> AbstractAsyncContextManager[DestinationLink]:
        assert self._clients is not None, "set_up() comes first"
        return self._clients.link(self.library, host, self.cluster.access, options)

    def address(self, destination: str) -> str:
        kind = "topic" if destination == EVENTS else "queue"
        return f"{kind}://{self.protocol}-{destination}"


class OpenWireWorkload(JmsWorkload):
    protocol = "openwire"
    client = "activemq-client"
    library = ACTIVEMQ_CLIENT
    listener = ("openwire_listen", library.port)


class Amqp10Workload(JmsWorkload):
    protocol = "amqp10"
    client = "Qpid JMS"
    library = QPID_JMS
    listener = ("amqp_listen", library.port)
    confirms_acks = False

    def address(self, destination: str) -> str:
        """Two queues have RabbitMQ's addresses, which take another path through a node."""
        if destination in (ORDERS, BACKLOG):
            return f"queue:///queue/{self.protocol}-{destination}"
        return super().address(destination)
