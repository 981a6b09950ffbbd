"""Announces temporary destinations to a client.

The client subscribes to these advisories by default, and refuses to send to a temporary
destination that has not been announced.
"""

from __future__ import annotations

from functools import lru_cache

from node.base.work.steps import completed
from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.destination import ADVISORY_PREFIX, Destination, Kind
from node.protocols.activemq.destinations.message import BodyType, Message
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.addresses import destination_bytes, wire_destination
from node.protocols.activemq.openwire.command_codec import write_nested
from node.protocols.activemq.openwire.encoding import NULL
from node.protocols.activemq.openwire.link import Link
from node.protocols.activemq.openwire.message_codec import dispatch_steps, wire_identity

WATCHERS_MAX = 16
_PRESUMED_MAX = 64
_TOPICS = {
    Kind.TEMPORARY_QUEUE: Destination(Kind.TOPIC, ADVISORY_PREFIX + "TempQueue"),
    Kind.TEMPORARY_TOPIC: Destination(Kind.TOPIC, ADVISORY_PREFIX + "TempTopic"),
}


def watched_kinds(destination: Destination) -> list[Kind]:
    """Returns nothing unless the destination consists of the two advisory topics alone."""
    parts = destination.parts()
    kinds = [kind for kind, topic in _TOPICS.items() if topic in parts]
    return kinds if len(kinds) == len(parts) else []


class TemporaryAdvisories:
    """Serves one consumer. It ignores the prefetch, because a late advisory fails a reply."""

    def __init__(
        self, link: Link, client: Client, consumer: c.ConsumerId, kinds: list[Kind]
    ) -> None:
        self._link = link
        self._client = client
        self._kinds = kinds
        self._consumer = write_nested(consumer)
        # The client library's internal consumer has the session -1. Only it gets presumed
        # announcements, because an application would see them as duplicates.
        self._is_the_clients_own = consumer.session == -1
        self._sequence = 0
        self._presumed: dict[Destination, None] = {}  # announced by `presume`, oldest first
        # With `auth_hide_names`, a deletion is reported only for one of these.
        self._announced: set[Destination] = set()
        self.close = client.watch_temporaries(self._on_change)

    def presume(self, reply_to: Destination) -> None:
        """Announces the reply address of a request, which may have overtaken its own advisory."""
        if self._is_the_clients_own and reply_to not in self._presumed:
            self._announce(reply_to, True)
            self._presumed[reply_to] = None
            if len(self._presumed) > _PRESUMED_MAX:
                oldest = next(iter(self._presumed))
                del self._presumed[oldest]
                if not self._client.knows_temporary(oldest):  # No deletion will be reported.
                    self._announce(oldest, False)

    def _on_change(self, destination: Destination, exists: bool) -> None:
        if not exists:
            self._presumed.pop(destination, None)
        is_known = not self._client.hides_names or destination in self._announced
        if is_known or (exists and self._client.may_see_temporary(destination)):
            self._announce(destination, exists)

    def _announce(self, destination: Destination, exists: bool) -> None:
        if destination.kind not in self._kinds or destination_bytes(destination) == NULL:
            return
        if self._client.hides_names:
            if exists:
                self._announced.add(destination)
            else:
                self._announced.discard(destination)
        self._sequence += 1
        message = Message(_TOPICS[destination.kind], None, BodyType.NONE, type="Advisory")
        message.is_persistent = False
        name = f"ID:quorumq-advisory-{self._link.since_ms}:0:0:{self._sequence}"
        message_id = wire_identity(name, 0)
        change = _change_bytes(destination, exists)
        steps = dispatch_steps(self._consumer, message, message_id, 0, 0, structure=change)
        self._link.output.send(completed(steps))


@lru_cache(maxsize=16)
def _change_bytes(destination: Destination, exists: bool) -> bytes:
    """The result is cached, because every connection announces the same change."""
    change = c.DestinationChange.ADD if exists else c.DestinationChange.REMOVE
    owner = c.ConnectionId(destination.name.rpartition(":")[0])
    return write_nested(c.DestinationInfo(owner, wire_destination(destination), change))
