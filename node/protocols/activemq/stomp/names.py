"""Translates between the destination headers of one connection and the model's destinations."""

from __future__ import annotations

from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.destination import (
    COMPOSITE_PARTS_MAX,
    Destination,
    ExchangeAddress,
    Kind,
    composite,
    parse_destination,
)
from node.protocols.activemq.stomp.frames import NAME_LENGTH_MAX, StompError, quoted

_PREFIXES = {
    Kind.QUEUE: "/queue/",
    Kind.TOPIC: "/topic/",
    Kind.TEMPORARY_QUEUE: "/remote-temp-queue/",
    Kind.TEMPORARY_TOPIC: "/remote-temp-topic/",
}
_OWN_PREFIXES = {Kind.TEMPORARY_QUEUE: "/temp-queue/", Kind.TEMPORARY_TOPIC: "/temp-topic/"}
_AMQP_QUEUE_PREFIX = "/amq/queue/"
_EXCHANGE_PREFIX = "/exchange/"
_SHORT_STRING_BYTES_MAX = 255  # of an exchange's name and of a routing key
_ALL_PREFIXES = (*_PREFIXES.values(), *_OWN_PREFIXES.values())


class DestinationNames:
    """Knows the connection's temporary destinations.

    `/temp-queue/a` means a different queue on each connection. All other connections see that
    queue under a unique name that begins with `/remote-temp-queue/`.
    """

    def __init__(self, connection_id: str) -> None:
        self._connection_id = connection_id
        self._temporaries: dict[str, Destination] = {}
        self._own_names: dict[Destination, str] = {}
        self._last: tuple[str, Destination] | None = None  # caches the latest call of `parse`

    def missing_temporaries(self, text: str) -> list[tuple[Kind, str]]:
        """Returns the temporary destinations in a header that need `create` before `parse`."""
        if "/temp-" not in text:
            return []
        return [
            (kind, member)
            for member in dict.fromkeys(_members(text))
            for kind, prefix in _OWN_PREFIXES.items()
            if member.startswith(prefix) and member not in self._temporaries
        ]

    async def create(self, client: Client, missing: list[tuple[Kind, str]]) -> None:
        for kind, name in dict.fromkeys(missing):
            if len(name) > NAME_LENGTH_MAX:
                raise StompError(f"a destination's name exceeds {NAME_LENGTH_MAX} characters")
            destination = Destination(kind, f"{self._connection_id}:{len(self._temporaries) + 1}")
            await client.create_temporary(destination)
            self._temporaries[name] = destination
            self._own_names[destination] = name

    def parse(self, text: str) -> Destination:
        """Takes a name without a known prefix for a queue, as ActiveMQ does."""
        if self._last is None or self._last[0] != text:
            parts = [self._parse_member(member) for member in _members(text)]
            destination = parts[0] if len(parts) == 1 else composite(parts)
            destination.parts()  # This checks the names.
            self._last = text, destination
        return self._last[1]

    def parse_reply_to(self, text: str) -> Destination | None:
        """Returns None for a header that is no destination, and that only the clients interpret."""
        if not all(one.startswith(_ALL_PREFIXES) for one in _members(text)):
            return None
        last = self._last  # The reply address must not evict the destination from the cache.
        try:
            return self.parse(text)
        finally:
            self._last = last

    def format(self, destination: Destination) -> str:
        if "," in destination.name:
            return ",".join(
                self._format_member(parse_destination(name, destination.kind))
                for name in destination.name.split(",", COMPOSITE_PARTS_MAX)
            )
        return self._format_member(destination)

    def _format_member(self, destination: Destination) -> str:
        return self._own_names.get(destination) or _PREFIXES[destination.kind] + destination.name

    def _parse_member(self, member: str) -> Destination:
        for kind, prefix in _PREFIXES.items():
            if member.startswith(prefix):
                return Destination(kind, member.removeprefix(prefix))
        if member.startswith(_AMQP_QUEUE_PREFIX):
            return Destination(Kind.QUEUE, _unescaped(member.removeprefix(_AMQP_QUEUE_PREFIX)))
        if not member.startswith(_ALL_PREFIXES):
            return parse_destination(member)
        if (temporary := self._temporaries.get(member)) is None:
            raise StompError(f"this connection has no destination {quoted(member)}")
        return temporary


def parse_exchange(text: str) -> ExchangeAddress | None:
    """Returns None unless RabbitMQ would take the header for `/exchange/NAME[/KEY]`."""
    if not text.startswith(_EXCHANGE_PREFIX):
        return None
    name, _, key = text.removeprefix(_EXCHANGE_PREFIX).partition("/")
    address = ExchangeAddress(_unescaped(name), _unescaped(key))
    fits = all(len(part.encode()) <= _SHORT_STRING_BYTES_MAX for part in address)
    return address if name and fits and "/" not in key else None


def format_exchange(address: ExchangeAddress) -> str:
    return _EXCHANGE_PREFIX + "/".join(part.replace("/", "%2F") for part in address if part)


def _unescaped(text: str) -> str:
    """RabbitMQ decodes no other escape."""
    return text.replace("%2F", "/")


def _members(text: str) -> list[str]:
    """Drops the options after `?`, which only ActiveMQ's JMS client interprets."""
    members = text.partition("?")[0].split(",", COMPOSITE_PARTS_MAX)
    if len(members) > COMPOSITE_PARTS_MAX:
        raise StompError(f"a composite destination may have {COMPOSITE_PARTS_MAX} members")
    return [member.strip() for member in members if member.strip()] or [""]
