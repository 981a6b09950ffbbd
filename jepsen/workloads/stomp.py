"""Runs the workload of queues and durable subscribers over STOMP."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from jepsen.clients.destinations import DestinationLink, LinkOptions
from jepsen.clients.stomp import PORT, stomp_link
from jepsen.workloads.destinations import EVENTS, DestinationsWorkload


class StompWorkload(DestinationsWorkload):
    protocol = "stomp"
    client = "STOMP 1.2"
    listener = ("stomp_listen", PORT)

    def link(self, host: str, options: LinkOptions) -> AbstractAsyncContextManager[DestinationLink]:
        return stomp_link(host, self.cluster.access, options)

    def address(self, destination: str) -> str:
        kind = "topic" if destination == EVENTS else "queue"
        return f"/{kind}/{self.protocol}-{destination}"
