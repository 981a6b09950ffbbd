"""Connects one AMQP 1.0 connection to the destination model, `activemq.destinations`."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Awaitable

from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.service import Destinations
from node.protocols.amqp.parts import Waiting
from node.protocols.amqp10.conversion.jms import ORIGIN_BYTES
from node.protocols.amqp10.termini import Peer


class JmsClient:
    """Holds what the links of a connection share."""

    def __init__(self, peer: Peer, destinations: Destinations) -> None:
        self._connection_id = f"ID:quorumq-{peer.parts.node.random_bytes(12).hex()}:1"
        self._numbers = itertools.count(1)
        self.model: Client = destinations.connect(
            self._connection_id, peer.new_context, lambda error: peer.close(error.text)
        )
        # `origin` marks the messages that no-local filters out. It derives from the container id,
        # so that it also covers a durable subscriber's earlier connections.
        sender = peer.user, peer.open.container_id or self._connection_id
        self.origin = hashlib.sha256(repr(sender).encode()).digest()[:ORIGIN_BYTES]
        # The model reports a failed settlement only once, and perhaps to another link.
        self.last_failure: DestinationError | None = None

    def new_name(self) -> str:
        """Returns a name for a temporary destination that is unique in the cluster."""
        return f"{self._connection_id}:{next(self._numbers)}"

    def new_message_id(self) -> str:
        return f"{self._connection_id}:1:1:{next(self._numbers)}"

    def new_transaction_id(self) -> bytes:
        return next(self._numbers).to_bytes(8)

    def has_sent(self, message: Message) -> bool:
        return message.extra.endswith(self.origin)

    def flush(self) -> Waiting:
        """Waits for earlier messages and outcomes. A failure becomes `last_failure`."""
        flushing = self.model.flush()
        return None if flushing is None else self._note_failure(flushing)

    async def _note_failure(self, flushing: Awaitable[None]) -> None:
        try:
            await flushing
        except DestinationError as failure:
            self.last_failure = failure
