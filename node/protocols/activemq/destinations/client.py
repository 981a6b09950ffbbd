"""Executes what one connection asks of the destinations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterator

from node.api.connections import ConsumerState
from node.protocols.activemq.destinations.destination import Destination
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.options import Receiver, SubscribeOptions
from node.protocols.activemq.destinations.subscription import Subscription

SendListener = Callable[[DestinationError | None], None]


class Client:
    """Serves one connection until `close`. Its methods raise DestinationError.

    The adapter awaits each call before it makes the next, except for `flush` and `drain`.
    """

    async def claim_client_id(self, client_id: str) -> None:
        """Fails if another connection has the id. One with the same connection id loses it."""
        raise NotImplementedError

    def send(
        self,
        message: Message,
        done: SendListener,
        *,
        transaction: Hashable | None = None,
        may_be_repeated: bool = False,
    ) -> Awaitable[None] | None:
        """Sends a message after all earlier ones. The adapter must await a result that is not None.

        Every outcome goes to `done`, once and possibly at once: None when the message is durable
        on a quorum, or buffered in its transaction. With `may_be_repeated`, a second message with
        the same id is not stored.
        """
        raise NotImplementedError

    def flush(self) -> Awaitable[None] | None:
        """Waits until earlier sends are answered and earlier settlements are durable.

        Raises ACKNOWLEDGEMENT_LOST if one of those settlements came too late.
        """
        raise NotImplementedError

    async def prepare_producer(self, destination: Destination) -> None:
        """Creates a destination if necessary, and checks the right to send to it."""
        raise NotImplementedError

    async def subscribe(self, options: SubscribeOptions, receiver: Receiver) -> Subscription:
        """Returns once the consumer misses no later message. Advisory topics deliver nothing."""
        raise NotImplementedError

    async def remove_durable(self, name: str, client_id: str = "") -> None:
        """Deletes a durable subscription that has no consumer, by default of this client id."""
        raise NotImplementedError

    def resume(self) -> None:
        """Wakes all subscriptions, because the socket has room again."""
        raise NotImplementedError

    def begin(self, transaction: Hashable) -> None:
        raise NotImplementedError

    async def commit(self, transaction: Hashable) -> None:
        """Ends the transaction in any case. After a failure, its inputs are delivered again."""
        raise NotImplementedError

    def rollback(self, transaction: Hashable) -> None:
        """Discards the sends. Acknowledged messages are unacknowledged again, under their tags."""
        raise NotImplementedError

    async def create_temporary(self, destination: Destination) -> None:
        """Does nothing if this connection has it. Takes it over from an earlier connection with
        the same id."""
        raise NotImplementedError

    async def delete_temporary(self, destination: Destination) -> None:
        raise NotImplementedError

    def knows_temporary(self, destination: Destination) -> bool:
        """Returns whether a temporary destination exists, as far as this node knows."""
        raise NotImplementedError

    def watch_temporaries(
        self, listener: Callable[[Destination, bool], None]
    ) -> Callable[[], None]:
        """Reports the cluster's temporary destinations at once, and then each that is created
        (True) or deleted (False). Returns the function that ends the reports."""
        raise NotImplementedError

    def consumers(self) -> Iterator[ConsumerState]:
        """Describes the subscriptions to operators."""
        raise NotImplementedError

    async def close(self) -> None:
        """Rolls back, closes all subscriptions, and frees the client id and the temporary
        destinations. Accepted sends are still stored. It never fails."""
        raise NotImplementedError
