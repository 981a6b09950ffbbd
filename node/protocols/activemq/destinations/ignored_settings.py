"""Reports the settings of consumers and messages that were accepted and have no effect."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from itertools import islice

from node.protocols.activemq.destinations.existing_queues import unmet_headers
from node.protocols.activemq.destinations.feeds import Feed, SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.targets import Copy
from quorumq.v1.queues_pb2 import QueueConfig

# A wildcard must not fill the event log with one setting.
_DESTINATIONS_MAX = 16
_REMEMBERED_MAX = 256


class SettingsReporter:
    """Serves one connection. Its caller has checked the right to consume or send."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._events = parts.api.ignored_settings
        self._seen: set[Hashable] = set()  # Clients repeat their headers with every message.

    def of_consumer(self, options: SubscribeOptions, feeds: Iterable[Feed]) -> None:
        context = self._parts.new_context()
        for feed in islice(feeds, _DESTINATIONS_MAX):
            origin = feed.origin
            if origin.destination.is_temporary:
                continue
            unmet = self._unmet(origin.queue, options.new_queue, is_send=False)
            settings = [*options.ignored, *unmet]
            if origin.destination.is_topic:
                self._events.of_topic(origin.topic, settings + _topic_options(options), context)
            elif options.exchange and not options.shared_name:  # Its queue ends with it.
                self._events.of_exchange(options.exchange.name, settings, context)
            else:
                self._events.of_queue(origin.queue, settings, context)

    def of_message(self, message: Message, copies: Sequence[Copy]) -> None:
        if not self._remember(message):
            return
        context = self._parts.new_context()
        if message.exchange:
            self._events.of_exchange(message.exchange.name, message.ignored, context)
        for copy in copies[:_DESTINATIONS_MAX]:
            if not copy.queue:
                self._events.of_topic(copy.target.resource, message.ignored, context)
            elif copy.target.is_replicated:
                unmet = self._unmet(copy.queue, message.new_queue, is_send=True)
                self._events.of_queue(copy.queue, [*message.ignored, *unmet], context)

    def _unmet(self, name: str, wanted: QueueConfig | None, *, is_send: bool) -> list[str]:
        if wanted is None or not name:
            return []
        queue = self._parts.api.destinations.directory.queue(self._parts.namespace, name)
        return unmet_headers(wanted, queue.subscription_config, is_send=is_send) if queue else []

    def _remember(self, message: Message) -> bool:
        """Returns whether the message's settings are new for its destination."""
        wanted = message.new_queue
        key = message.destination, message.ignored, wanted and wanted.SerializeToString()
        if key in self._seen:
            return False
        if len(self._seen) >= _REMEMBERED_MAX:
            self._seen.clear()
        self._seen.add(key)
        return True


def _topic_options(options: SubscribeOptions) -> list[str]:
    """Returns the options that need one of ActiveMQ's destination policies."""
    names = []
    if options.is_retroactive:
        names.append("retroactive")
    if options.pending_max > 0 and not options.durable_name:
        names.append("maximumPendingMessageLimit")
    return names
