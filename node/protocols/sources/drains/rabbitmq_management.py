"""Reads the queues and the topology of a RabbitMQ source, for a drain."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Collection
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote, urlsplit

from node.api.context import RequestContext
from node.api.mirrors.sources import SourceError
from node.base.rpc.errors import bad_request
from node.protocols.amqp.options import MESSAGE_BYTES_MAX
from node.protocols.sources.drains.model import SourceBroker, SourceQueue
from node.protocols.sources.drains.transport import HttpAnswer, http_request, http_session
from quorumq.v1.queues_pb2 import QueueConfig

_HTTP_PORT = 15672
_HTTPS_PORT = 15671
_COLUMNS = (
    "name,type,exclusive,auto_delete,messages,message_bytes,consumers,arguments,"
    "effective_policy_definition"
)


class ImportedTopology(NamedTuple):
    items: list[tuple[str, str]]  # the kind and name of each exchange, policy and binding
    problems: list[tuple[str, str, str]]  # the kind and name of what is missing, and the reason


class ImportTopology(Protocol):
    """The engine for definitions, a higher layer, implements this."""

    async def __call__(
        self, context: RequestContext, export: bytes, queues: Collection[str], *, is_dry_run: bool
    ) -> ImportedTopology:
        """Imports these queues with their bindings, and all exchanges and policies."""


class RabbitmqManagement:
    """A client of the management API for one virtual host. Its methods raise SourceError."""

    def __init__(self, broker: SourceBroker) -> None:
        self._broker = broker
        self._run = broker.run
        self._vhost = quote(broker.path or "/", safe="")
        default_port = _HTTP_PORT if broker.tls is None else _HTTPS_PORT
        url = broker.option("management") or broker.url(default_port)
        if not url.startswith(("http://", "https://")) or "@" in urlsplit(url).netloc:
            raise bad_request("config.options", "management must be a URL without a login")
        self._url = url.rstrip("/")

    async def queues(self) -> list[SourceQueue]:
        items = await (await self._get(f"queues/{self._vhost}?columns={_COLUMNS}")).json()
        if not isinstance(items, list):
            raise SourceError(f"{self._url} is not RabbitMQ's management API")
        return [_queue(item) for item in items if self._run.selection.has_name(item["name"])]

    async def definitions(self) -> bytes:
        return (await self._get(f"definitions/{self._vhost}")).body

    async def _get(self, path: str) -> HttpAnswer:
        user = self._run.config.user
        secrets = self._run.secrets
        headers = {}
        if secrets.token:
            headers["Authorization"] = f"Bearer {secrets.token}"
        elif user:
            login = b64encode(f"{user}:{secrets.password}".encode()).decode()
            headers["Authorization"] = f"Basic {login}"
        async with http_session(self._broker.tls) as session:
            answer = await http_request(session, f"{self._url}/api/{path}", headers)
        if answer.status != 200:
            advice = "; the user needs the tag administrator" if answer.status in (401, 403) else ""
            url = f"{self._url}/api/{path.partition('?')[0]}"
            raise SourceError(f"{url} answers with status {answer.status}{advice}")
        return answer


def _queue(item: dict[str, Any]) -> SourceQueue:
    """Converts an item of `/api/queues`. A `blocker` says why the queue cannot be drained, and
    `detail` has the warnings that a dry run shows."""
    messages = int(item.get("messages") or 0)
    blocker = ""
    config = _config(item)
    kind = item.get("type") or "classic"
    if item.get("exclusive"):
        blocker = "it is exclusive to one connection"
    elif kind == "stream":
        blocker = "it is a stream, from which consumers remove nothing"
    elif kind not in ("classic", "quorum"):
        blocker = f"its type {kind} does not exist here"
    elif 0 in _setting_values(item, "max-length", int):
        blocker = "its length limit is 0, so it has no backlog and could take none here"
    elif item.get("auto_delete"):
        blocker = "it is auto-delete, and would vanish with its messages if the mirror disconnected"
    elif item["name"].startswith("amq."):
        blocker = "its name was chosen by RabbitMQ, and is reserved here"
    detail = f"{messages:,} messages"
    if consumers := item.get("consumers"):
        detail += f"; it is drained when its {consumers} consumers have left"
    if config.HasField("idle_expiry_ms"):
        detail += "; it can expire at the source while the mirror is paused or has stopped"
    if config.HasField("delivery_limit"):
        detail += f"; each interruption counts toward its delivery limit of {config.delivery_limit}"
    size = int(item.get("message_bytes") or 0)
    if size > max(1, messages) * MESSAGE_BYTES_MAX:  # Even the average message is too large.
        detail += f"; it will stop at a message of more than {MESSAGE_BYTES_MAX} bytes"
    return SourceQueue(item["name"], messages, detail, blocker, size, config)


def _config(item: dict[str, Any]) -> QueueConfig:
    """Returns the settings of a queue at the source that a drain must allow for."""
    exchanges = _setting_values(item, "dead-letter-exchange", str)
    limits = [one for one in _setting_values(item, "delivery-limit", int) if 0 <= one < 1 << 31]
    return QueueConfig(
        single_active_consumer=any(_setting_values(item, "single-active-consumer", bool)),
        delivery_limit=min(limits, default=None),
        idle_expiry_ms=min(_setting_values(item, "expires", int), default=None),
        stream=item.get("type") == "stream" or None,
        shows_delivery_count=item.get("type") == "quorum",
        message_ttl_ms=min(_setting_values(item, "message-ttl", int), default=None),
        dead_letter_exchange=exchanges[0] if exchanges else None,
    )


def _setting_values(item: dict[str, Any], key: str, kind: type) -> list[Any]:
    """Returns the values of a queue's argument and of its policy, as far as they are set."""
    arguments = item.get("arguments") or {}
    policy = item.get("effective_policy_definition") or {}
    return [one for one in (arguments.get(f"x-{key}"), policy.get(key)) if isinstance(one, kind)]
