"""Keeps web pages of other origins from using the node through a visitor's browser.

The checks apply with and without authentication, because a browser can reach a loopback or
intranet port that the page's author cannot.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from node.api.access.rules import denied
from node.base.tls.certificates import is_among
from node.protocols.http.errors import HttpRefused

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self';"
        " img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    # With no-referrer, browsers may send `Origin: null` even to the page's own origin.
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

_AUTHORITY = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+))(?::[0-9]{1,5})?")
_JSON = re.compile(r'application/json\s*(;\s*charset="?utf-?8"?\s*)?', re.IGNORECASE)


class BrowserGuard:
    """Checks request headers. A pattern is a host name, `*.` and a domain, or `*`.

    The names in the node's certificate are allowed too, because they belong to its operator.
    """

    def __init__(
        self, host_patterns: Iterable[str], certified_hosts: Callable[[], Sequence[str]] = tuple
    ) -> None:
        self._certified_hosts = certified_hosts
        patterns = {"localhost", *(pattern.lower().removesuffix(".") for pattern in host_patterns)}
        self._names = patterns
        self._suffixes = tuple(pattern[1:] for pattern in patterns if pattern.startswith("*"))

    def check_host(self, headers: Mapping[str, str]) -> None:
        """Defeats DNS rebinding, in which a foreign name resolves to this node's address."""
        host = headers.get("Host", "")
        if not self.allows_host(host):
            raise denied(
                f"this node does not serve the host {host[:300]!a}; use its IP address, or add the"
                " name to the setting http_allowed_hosts"
            )

    def check_origin(self, headers: Mapping[str, str]) -> None:
        """Defeats request forgery. Programs send neither header, and pages cannot change them."""
        site = headers.get("Sec-Fetch-Site")
        origin = headers.get("Origin")
        # `same-site` is not enough, because it includes every other port of the host.
        is_own = site in (None, "same-origin", "none")
        if is_own and origin is not None:
            scheme, _, authority = origin.lower().partition("://")
            # A proxy may have rewritten Host. Then the browser's own comparison decides.
            is_own = scheme in ("http", "https") and (
                authority == headers.get("Host", "").lower()
                or (site == "same-origin" and self.allows_host(authority))
            )
        if not is_own:
            raise denied(
                "requests from web pages of other origins are not allowed"
                + _host_advice(origin, headers.get("Host", ""), site)
            )

    def check_is_program(self, method: str, headers: Mapping[str, str]) -> None:
        """Rejects every request of a browser, for a port that has no pages of its own.

        Browsers send Origin with every POST, so programs may POST under any host name. A GET may
        lack both Origin and Sec-Fetch-Site. A foreign page cannot change its User-Agent, and a
        page that became same-origin through DNS rebinding cannot change its Host.
        """
        is_browser = "Origin" in headers or "Sec-Fetch-Site" in headers
        if method != "POST":
            self.check_host(headers)
            is_browser = is_from_browser(headers)
        if is_browser:
            raise denied("requests from web browsers must be signed with an access key")

    def allows_host(self, authority: str) -> bool:
        match = _AUTHORITY.fullmatch(authority.lower())
        if match is None:
            return False
        name = (match[1] or match[2]).removesuffix(".")
        if name in self._names or name.endswith(self._suffixes) or _is_address(name):
            return True
        return is_among(name, self._certified_hosts())


def _host_advice(origin: str | None, host: str, site: str | None) -> str:
    """Explains the likely cause when the console's own page is taken for a foreign one."""
    if origin is None or site not in (None, "same-origin"):
        return ""
    return (
        f": the page is at {origin[:300]!a}, but the header Host is {host[:300]!a}. A proxy must"
        " pass Host on unchanged, with its port (in nginx: proxy_set_header Host $http_host), and"
        " the setting http_allowed_hosts must list the name"
    )


def is_from_own_page(headers: Mapping[str, str]) -> bool:
    """Returns whether the sender claims to be a page of this port. This grants nothing."""
    if (origin := headers.get("Origin")) and origin.partition("://")[2] == headers.get("Host"):
        return True
    return headers.get("Sec-Fetch-Site") == "same-origin"


def is_from_browser(headers: Mapping[str, str]) -> bool:
    is_marked = "Origin" in headers or "Sec-Fetch-Site" in headers
    return is_marked or headers.get("User-Agent", "").startswith("Mozilla/")


def check_content_type(headers: Mapping[str, str]) -> None:
    """Requires a type that a foreign page can send only after a CORS preflight, which fails."""
    if not _JSON.fullmatch(headers.get("Content-Type", "")):
        raise HttpRefused(415, "a POST request needs the header Content-Type: application/json")
    if headers.get("Content-Encoding", "identity").lower() != "identity":
        raise HttpRefused(415, "compressed request bodies are not supported")


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
