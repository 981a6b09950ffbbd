"""Decides which web pages may open a WebSocket to the node.

Browsers do not apply the same-origin policy to WebSockets. Without this check, any page could
reach a loopback or intranet port through its visitor's browser.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cluster.addresses import host_of
from node.base.config import NodeConfig
from node.base.rpc.errors import RequestRefused
from node.protocols.http.browser_guard import BrowserGuard


class OriginPolicy:
    """Allows programs, and the pages that the listener's setting `NAME_origins` lists."""

    def __init__(
        self, config: NodeConfig, listener: str, certified_hosts: Callable[[], Sequence[str]]
    ) -> None:
        self.setting = f"{listener}_origins"
        self._listed = [
            pattern.lower().removesuffix("/") for pattern in getattr(config, self.setting)
        ]
        endpoints = (config.advertise, getattr(config, f"{listener}_listen") or "")
        own_hosts = map(host_of, endpoints)
        named = (host for host in own_hosts if host and "*" not in host)
        self._guard = BrowserGuard((*config.http_allowed_hosts, *named), certified_hosts)

    def allows(self, origin: str, host: str) -> bool:
        """Programs send no origin, or the address to which they connect."""
        if any(_matches(pattern, origin.lower()) for pattern in self._listed):
            return True
        headers = {"Host": host, "Origin": origin}
        try:
            self._guard.check_origin(headers)
            self._guard.check_host(headers)
        except RequestRefused:
            return False
        return True


def _matches(pattern: str, origin: str) -> bool:
    """A pattern is an origin, `*`, or an origin whose host begins with `*.`."""
    scheme, wildcard, domain = pattern.partition("://*.")
    if wildcard:
        return origin.startswith(f"{scheme}://") and origin.endswith(f".{domain}")
    return pattern in ("*", origin)
