"""Tracks the messages that a consumer's client holds, and finds those that it acknowledges.

A *tag* is this connection's rising number for a delivery. An *identity* is the encoded producer and
sequence number of the message's id, which stays the same after a failover.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import chain, takewhile

from node.protocols.activemq.openwire.message_codec import MessageRef, ack_ending


class HeldMessages:
    """Maps the tags of dispatched messages to their identities, in the order of the tags.

    After a failover, a client may name a message by the tag of its earlier connection. If
    `has_reconnected`, such a message is found by its identity once it has been dispatched again.
    """

    def __init__(self, has_reconnected: bool) -> None:
        self.prefetched: OrderedDict[int, bytes] = OrderedDict()  # These fill the window.
        self._consumed: dict[int, bytes] = {}  # The application has seen these.
        self._tags: dict[bytes, int] | None = {} if has_reconnected else None  # by identity
        # Redeliveries that the client has matched with its copies from before the failover. The
        # application has seen them in an order that may differ from that of their tags.
        self.recognized: dict[int, None] = {}

    def __len__(self) -> int:
        return len(self.prefetched) + len(self._consumed)

    @property
    def last_consumed(self) -> int:
        return max(self._consumed, default=0)

    def add(self, tag: int, identity: bytes) -> None:
        self.prefetched[tag] = identity
        if self._tags is not None:
            self._tags[identity] = tag

    def find(self, reference: MessageRef | None) -> int | None:
        if reference is None:
            return None
        tag, identity = reference
        if identity == (self.prefetched.get(tag) or self._consumed.get(tag)):
            return tag
        return None if self._tags is None else self._tags.get(identity)

    def remove_oldest(self, ack: bytes) -> int | None:
        """Returns the oldest message's tag if the frame acknowledges that message alone."""
        if self._consumed or not self.prefetched:
            return None
        tag = next(iter(self.prefetched))
        if not ack.endswith(ack_ending(tag, self.prefetched[tag])):
            return None
        self.remove(tag)
        return tag

    def are_consecutive(self, tags: list[int]) -> bool:
        """Returns whether no other held message lies between these."""
        return len(tags) == 1 or tags == self._between(tags[0], tags[-1])

    def mark_consumed(self, last: int) -> None:
        """Moves the messages up to `last` out of the window."""
        while self.prefetched and next(iter(self.prefetched)) <= last:
            tag, identity = self.prefetched.popitem(last=False)
            self._consumed[tag] = identity

    def mark_recognized(self, tag: int) -> None:
        self.recognized[tag] = None
        if tag in self.prefetched:
            self._consumed[tag] = self.prefetched.pop(tag)

    def covered(self, first: MessageRef | None, last: MessageRef | None, count: int) -> list[int]:
        """Returns the tags that a range of `count` messages certainly includes.

        A range follows the order in which the application has seen the messages. If that differs
        from the order of the tags, the result is shorter than `count`, but is never wrong.
        """
        end = self.find(last)
        if count == 1:
            return [] if end is None else [end]
        start = self.find(first)
        if end is not None:
            tags = self._between(start or 0, end)
            if len(tags) != count and self.recognized:
                fresh = [] if end in self.recognized else self._between(0, end)
                tags = sorted({*fresh, *self.recognized})
            if 0 < len(tags) <= count:
                return tags
        # The range is uncertain, so only its two ends count.
        return [tag for tag in dict.fromkeys((start, end)) if tag is not None]

    def remove(self, tag: int) -> bytes:
        identity = self.prefetched.pop(tag, None) or self._consumed.pop(tag)
        if self.recognized:
            self.recognized.pop(tag, None)
        if self._tags is not None and self._tags.get(identity) == tag:
            del self._tags[identity]
        return identity

    def restore(self, tag: int, identity: bytes, is_recognized: bool) -> None:
        """Takes back a message of a transaction that has been rolled back."""
        self._consumed[tag] = identity
        if is_recognized:
            self.recognized[tag] = None
        if self._tags is not None:
            self._tags[identity] = tag

    def _between(self, start: int, end: int) -> list[int]:
        tags = chain(self._consumed, takewhile(end.__ge__, self.prefetched))
        return sorted(tag for tag in tags if start <= tag <= end)
