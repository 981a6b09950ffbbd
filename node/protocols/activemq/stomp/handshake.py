"""Reads the headers of CONNECT, and negotiates the version, the heartbeats and the virtual host."""

from __future__ import annotations

import re
from typing import NamedTuple

from cluster.addresses import host_of
from node.api.auth.credentials import Credentials
from node.api.context import RequestContext
from node.protocols import virtual_hosts
from node.protocols.activemq.stomp.frames import FatalError, Frame, Version, quoted
from node.protocols.connection.login import credentials_of
from node.protocols.connection.server import ServerParts
from node.protocols.http.browser_guard import BrowserGuard

HEARTBEAT_MS_MIN = 100
_HEARTBEATS = re.compile(r"\s*([0-9]{1,12})\s*,\s*([0-9]{1,12})\s*")


class Heartbeats(NamedTuple):
    """Holds the intervals from the node's point of view. 0 means no heartbeats."""

    send_ms: int = 0
    receive_ms: int = 0


def version_of(frame: Frame) -> Version:
    text = frame.headers.get("accept-version", Version.V1_0)
    accepted = [one.strip() for one in text.split(",")]
    if not (common := [version for version in Version if version in accepted]):
        raise FatalError(
            f"Invalid Protocol version {quoted(text)}, supported versions are: {','.join(Version)}"
        )
    return max(common)


def heartbeats_of(frame: Frame) -> Heartbeats:
    """Grants what the client asks for, as ActiveMQ does."""
    text = frame.headers.get("heart-beat", "0,0")
    if (found := _HEARTBEATS.fullmatch(text)) is None:
        raise FatalError(f"Invalid heart-beat header: {quoted(text)}")
    receive_ms, send_ms = (int(ms) and max(int(ms), HEARTBEAT_MS_MIN) for ms in found.groups())
    return Heartbeats(send_ms, receive_ms)


def credentials_in(frame: Frame) -> Credentials | None:
    user = frame.headers.get("login", "")
    password = frame.headers.get("passcode", "")
    return credentials_of(user, password) if user or password else None


async def virtual_host_in(frame: Frame, node: ServerParts, context: RequestContext) -> str:
    """RabbitMQ's clients send a virtual host in `host`, and ActiveMQ's the name of the broker."""
    host = frame.headers.get("host") or "/"
    if host.startswith("/"):
        return host
    is_own = _is_own_name(host, node)
    if await virtual_hosts.is_known(node, host, context, may_be_new=not is_own):
        return host
    if is_own or not virtual_hosts.any_defined(node):
        return "/"
    # A node does not know the name of its load balancer, but a domain shows that it is one.
    is_domain = "." in host and not any("." in vhost for vhost in virtual_hosts.defined(node))
    return "/" if is_domain else host


def _is_own_name(host: str, node: ServerParts) -> bool:
    """Accepts an IP address, and the names under which the HTTP port may be reached."""
    config = node.config
    names = (*config.http_allowed_hosts, host_of(config.advertise))
    guard = BrowserGuard((name for name in names if name and name != "*"), node.certified_hosts)
    return guard.allows_host(host) or guard.allows_host(f"[{host}]")


def connected_headers(
    frame: Frame, version: Version, heartbeats: Heartbeats, session: str, server_version: str
) -> dict[str, str]:
    headers = {
        "version": version.value,
        "session": session,
        "server": f"quorumq/{server_version}",
        "heart-beat": f"{heartbeats.send_ms},{heartbeats.receive_ms}",
    }
    if (request := frame.headers.get("request-id", frame.headers.get("receipt"))) is not None:
        headers["response-id"] = headers["receipt-id"] = request
    return headers
