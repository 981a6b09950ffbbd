"""Represents one consumer of a connection, and the messages that it has yet to acknowledge."""

from __future__ import annotations

from collections.abc import Hashable

from node.protocols.activemq.destinations.options import SubscribeOptions


class Subscription:
    """Delivers to a `Receiver` from the first `wake` until `close`.

    Settlements run in the background, and `Client.flush` waits for them. With `cumulative`, they
    include all earlier messages. They return the number of messages, which is 0 for an unknown tag.
    """

    options: SubscribeOptions
    prefetch: int | None  # Call `wake` after changing it.

    @property
    def unacknowledged(self) -> int:
        """Counts the messages that are neither settled nor acknowledged in a transaction."""
        raise NotImplementedError

    def wake(self) -> None:
        raise NotImplementedError

    def tag_of(self, message_id: str) -> int | None:
        """Finds an unacknowledged message, beginning with the oldest."""
        raise NotImplementedError

    def acknowledge(
        self,
        tag: int,
        *,
        cumulative: bool = False,
        first: int = 0,
        transaction: Hashable | None = None,
    ) -> int:
        """A cumulative acknowledgement leaves out the tags below `first`."""
        raise NotImplementedError

    def poison(
        self,
        tag: int,
        *,
        cumulative: bool = False,
        first: int = 0,
        transaction: Hashable | None = None,
        cause: str = "",
    ) -> int:
        """Moves messages to ActiveMQ.DLQ."""
        raise NotImplementedError

    def release(self, tag: int, *, cumulative: bool = False, first: int = 0) -> int:
        """Returns messages to their queue, as redeliveries."""
        raise NotImplementedError

    async def drain(self) -> None:
        """Serves a pull: returns when the receiver has no room or no message is ready for it."""
        raise NotImplementedError

    def close(self, *, last_seen_tag: int | None = None) -> None:
        """Stops deliveries, and returns the unacknowledged messages to their queues.

        Those above `last_seen_tag` do not count as delivered. Messages that an open transaction
        has acknowledged stay with it.
        """
        raise NotImplementedError
