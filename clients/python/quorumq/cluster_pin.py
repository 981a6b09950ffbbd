"""Ties a client to the first cluster that answers it.

Addresses get reused, so an endpoint that a client once learned may lead to another cluster later.
"""

from __future__ import annotations

import logging
from typing import Protocol, runtime_checkable

import grpc

from quorumq.channel import CLUSTER_ID_HEADER, CallFailed

logger = logging.getLogger(__name__)

WRONG_CLUSTER_TRAILER = ("quorumq-reason", "WRONG_CLUSTER")
_TRAILERS = (WRONG_CLUSTER_TRAILER, ("quorumq-retriable", "true"), ("quorumq-outcome", "known"))


class ClusterPin:
    """Holds the id of a client's cluster. All channels of the client share one pin."""

    def __init__(self) -> None:
        self.cluster_id = ""  # empty until a node has reported one
        self.metadata: tuple[tuple[str, str], ...] | None = None  # sent with every call
        self._foreign: set[str] = set()  # endpoints that were logged already

    def check(self, endpoint: str, cluster_id: str) -> None:
        """Pins the first id that a node reports, and raises CallFailed for any other one. An empty
        id, from a node that has not loaded its catalog yet, is ignored."""
        if not cluster_id:
            return
        if not self.cluster_id:
            self.cluster_id = cluster_id
            self.metadata = ((CLUSTER_ID_HEADER, cluster_id),)
        if cluster_id == self.cluster_id:
            self._foreign.discard(endpoint)
            return
        message = (
            f"{endpoint} belongs to cluster {cluster_id}, but this client is connected to cluster"
            f" {self.cluster_id}; if the cluster was replaced on purpose, create a new client"
        )
        if endpoint not in self._foreign:
            self._foreign.add(endpoint)
            logger.warning("%s", message)
        raise CallFailed(grpc.StatusCode.ABORTED, message, _TRAILERS)


@runtime_checkable
class PinnableChannel(Protocol):
    """A Channel may implement this to restrict its calls to one cluster."""

    def use_pin(self, pin: ClusterPin) -> None: ...
