"""Validates a ConnectionFilter, and applies it to connections and consumers."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from cluster.addresses import split_host_port
from node.api.admin.connections.model import PROTOCOLS, ConsumerState, LiveConnection
from node.base.rpc.errors import bad_request
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.group_records import active_group
from node.store.metadata.partition_router import full_name
from node.store.metadata.topics.name_search import NameSearch, qualified_name
from quorumq.v1 import connections_pb2 as pb

FILTER_LENGTH_MAX = 1_000


class Selection:
    """A validated filter, whose empty fields match anything. The constructor raises RequestRefused.

    It applies in two stages: the cheap `admits`, and then `matches` or `matches_consumer`.
    """

    def __init__(self, wanted: pb.ConnectionFilter, catalog: TopicCatalog) -> None:
        for field, value in wanted.ListFields():
            if isinstance(value, str) and len(value) > FILTER_LENGTH_MAX:
                text = f"has more than {FILTER_LENGTH_MAX} characters"
                raise bad_request(f"filter.{field.name}", text)
        if wanted.protocol and wanted.protocol not in PROTOCOLS:
            text = f"{wanted.protocol!r} is not one of {', '.join(PROTOCOLS)}"
            raise bad_request("filter.protocol", text)
        if wanted.subscription and not wanted.topic:
            raise bad_request("filter.subscription", "needs a topic")
        self._wanted = wanted
        self._catalog = catalog
        self._topic = full_name(wanted.topic) if wanted.topic else ""
        self._text = wanted.text.casefold()
        self._search = NameSearch(wanted.text)
        self._network, self._port = _parsed_address(wanted.address)
        self._hosts: dict[str, bool] = {}  # caches whether each host is within `_network`
        self._names_source = bool(wanted.queue or wanted.topic or wanted.group)

    def admits(self, connection_id: str, connection: LiveConnection) -> bool:
        """Applies the fields that concern the connection alone."""
        wanted = self._wanted
        return (
            wanted.protocol in ("", connection.protocol)
            and wanted.connection_id in ("", connection_id)
            and (not wanted.user or wanted.user == connection.user)
            and (self._network is None or self._has_address(*connection.peer))
        )

    def matches(
        self, connection_id: str, connection: LiveConnection, consumers: Iterable[ConsumerState]
    ) -> bool:
        """Applies the fields that `admits` leaves out, reading `consumers` only if necessary."""
        has_text = self.has_text(connection_id, connection)
        namespace = self._wanted.namespace
        if has_text and not self._names_source and namespace in ("", connection.namespace):
            return True
        return any(self.matches_consumer(consumer, has_text) for consumer in consumers)

    def has_text(self, connection_id: str, connection: LiveConnection) -> bool:
        if not self._text:
            return True
        activity = connection.activity
        address = address_text(*connection.peer)
        return self._occurs_in(
            connection_id, address, connection.user, activity.name, activity.library
        )

    def matches_consumer(self, consumer: ConsumerState, connection_has_text: bool) -> bool:
        wanted = self._wanted
        return (
            wanted.namespace in ("", consumer.namespace)
            and (not wanted.queue or self._is_of_queue(consumer))
            and wanted.group in ("", consumer.group)
            and wanted.subscription in ("", consumer.subscription)
            and (self._topic in ("", consumer.topic) or self._is_group_of_topic(consumer))
            and (connection_has_text or self._consumer_has_text(consumer))
        )

    def _is_of_queue(self, consumer: ConsumerState) -> bool:
        """A filter without a namespace may name its queue as NAMESPACE/NAME."""
        wanted = self._wanted
        if wanted.queue == consumer.queue:
            return True
        qualified = qualified_name(consumer.namespace, consumer.queue)
        return not wanted.namespace and wanted.queue == qualified

    def _consumer_has_text(self, consumer: ConsumerState) -> bool:
        stored_names = consumer.topic, consumer.subscription
        return (
            self._occurs_in(consumer.name, consumer.queue, consumer.group, *stored_names)
            or self._search.matches(consumer.namespace, consumer.queue)
            or any(map(self._search.matches_stored, stored_names))
        )

    def _is_group_of_topic(self, consumer: ConsumerState) -> bool:
        """Returns whether the consumer's Kafka group reads the filter's topic. The name alone does
        not prove that, because a queue or a Redis group of the topic may have the same name."""
        topic = self._catalog.topic_by_name(self._topic) if consumer.group else None
        if topic is None:
            return False
        row = self._catalog.subscription_by_name(topic.number, consumer.subscription)
        return row is not None and active_group(self._catalog, topic, row) is not None

    def _occurs_in(self, *names: str) -> bool:
        return self._text in "\0".join(names).casefold()

    def _has_address(self, host: str, port: int) -> bool:
        if (is_within := self._hosts.get(host)) is None:
            address = _ip_of(host)
            network = self._network
            is_within = address is not None and network is not None and address in network
            self._hosts[host] = is_within
        return is_within and self._port in (None, port)


def address_text(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _ip_of(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _parsed_address(text: str) -> tuple[IPv4Network | IPv6Network | None, int | None]:
    """Returns the network and the port of an address filter. None matches any."""
    if not text:
        return None, None
    host, port = split_host_port(text)
    has_port = port.isdecimal() and (host.endswith("]") or (bool(host) and ":" not in host))
    try:
        network = ip_network((host if has_port else text).strip("[]"), strict=False)
    except ValueError:
        problem = f"{text!r} is not an IP address, an address with a port, or a network"
        raise bad_request("filter.address", problem) from None
    return network, int(port) if has_port else None
