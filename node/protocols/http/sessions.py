"""Implements browser sessions, whose cookie holds the secret of a login."""

from __future__ import annotations

import re
from dataclasses import replace

from aiohttp import web

from cluster.tls_stream import TlsStream
from node.api.auth.credentials import (
    AUTHORIZATION_BYTES_MAX,
    BearerToken,
    Credentials,
    Password,
    SignInCallback,
)
from node.api.auth.logins import SignOut
from node.api.auth.options import AuthMode
from node.api.auth.permissions import ANONYMOUS
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused, bad_request
from node.protocols.connection.server import ServerParts
from node.protocols.http import json_input
from node.protocols.http.errors import error_headers, http_status
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.proto_json import to_json

_PAGE_URL = re.compile(r"(https?://([A-Za-z0-9_.:\[\]-]+))/[A-Za-z0-9/%_.~!$&'()*+,;=:@-]{0,1000}")
_CALLBACK_FIELDS = ("code", "state", "secret", "redirect_uri")


class BrowserSessions:
    """Authenticates requests, and serves /session."""

    def __init__(self, node: ServerParts) -> None:
        self._callers = node.api.callers
        self._node = node

    def endpoints(self) -> list[JsonEndpoint]:
        size = AUTHORIZATION_BYTES_MAX
        return [
            JsonEndpoint("GET", "/session", "GetSession", self._describe, size, is_public=True),
            JsonEndpoint("POST", "/session", "Login", self._log_in, size, is_public=True),
            JsonEndpoint("DELETE", "/session", "Logout", self._log_out, size, is_public=True),
            JsonEndpoint("POST", "/session/oidc", "StartLogin", self._start, size, is_public=True),
            JsonEndpoint(
                "POST", "/session/oidc/callback", "FinishLogin", self._finish, size, is_public=True
            ),
        ]

    async def authenticate(self, operation: str, exchange: Exchange) -> None:
        """Uses the Authorization header, else the cookie, else the client certificate.

        This precedes reading the body, so that unknown callers cannot make the node buffer and
        parse megabytes. Raises RequestRefused.
        """
        request = exchange.request
        mode = self._callers.auth_mode
        if mode is AuthMode.DISABLED:
            return
        if "Authorization" not in request.headers and (secret := self._secret(request)):
            await self._callers.resume(operation, secret, exchange.context)
        elif mode is AuthMode.REQUIRED:
            await self._callers.authenticate(operation, exchange.context)

    async def _describe(self, exchange: Exchange) -> JsonReply:
        request = exchange.request
        context = exchange.context
        if self._callers.auth_mode is AuthMode.DISABLED:
            return self._reply(context)
        has_header = "Authorization" in request.headers
        if not has_header and (secret := self._secret(request)):
            return await self._describe_session(secret, exchange)
        try:
            if has_header or context.origin().certificate:
                await self._callers.authenticate("GetSession", context)
        except RequestRefused as refused:
            if has_header or refused.reason != "UNAUTHENTICATED":
                raise
        return self._reply(context)

    async def _describe_session(self, secret: str, exchange: Exchange) -> JsonReply:
        """Succeeds even if the session cannot be used, so that the console offers a new login."""
        try:
            await self._callers.resume("GetSession", secret, exchange.context)
        except RequestRefused as refused:
            if refused.reason != "UNAUTHENTICATED":  # The cookie may work again later.
                return self._reply(exchange.context, session_unavailable=refused.error.message)
            # A stale cookie would hide a client certificate, or anonymous access where allowed.
            deletion = self._cookie(exchange.request, "")
            return self._reply(exchange.context, deletion, session_ended=refused.error.message)
        return self._reply(exchange.context)

    async def _log_in(self, exchange: Exchange) -> JsonReply:
        credentials = _credentials(exchange.body)
        if self._callers.auth_mode is AuthMode.DISABLED:
            raise RequestRefused("BAD_REQUEST", "authentication is disabled; no login is needed")
        context = replace(exchange.context, credentials=lambda: credentials)
        secret = await self._callers.log_in(context, self._node.config.http_session_ms / 1000)
        await self._end_session(exchange)
        return self._reply(context, self._cookie(exchange.request, secret))

    async def _start(self, exchange: Exchange) -> JsonReply:
        """Starts a single sign-on; node/api/auth/single_sign_on.py describes the steps."""
        (redirect_uri,) = _texts(exchange.body, ("redirect_uri",))
        _check_is_own_page(redirect_uri, exchange.request)
        url, secret = await self._callers.start_sign_in(redirect_uri)
        return JsonReply(lambda: {"authorization_url": url, "secret": secret})

    async def _finish(self, exchange: Exchange) -> JsonReply:
        callback = SignInCallback(*_texts(exchange.body, _CALLBACK_FIELDS))
        _check_is_own_page(callback.redirect_uri, exchange.request)
        context = replace(exchange.context)
        lifetime_s = self._node.config.http_session_ms / 1000
        secret = await self._callers.finish_sign_in(callback, context, lifetime_s)
        await self._end_session(exchange)
        return self._reply(context, self._cookie(exchange.request, secret))

    async def _log_out(self, exchange: Exchange) -> JsonReply:
        sign_out = await self._end_session(exchange)
        further = {"sign_out_url": sign_out.url} if sign_out.url else {}
        if not sign_out.unreached:
            return self._reply(exchange.context, self._cookie(exchange.request, ""), **further)
        # The cookie stays, so that the request can be repeated.
        nodes = " and ".join(f"node {node_id}" for node_id in sign_out.unreached[:10])
        text = f"the session may still be valid on {nodes}, which cannot be reached"
        refused = RequestRefused("NO_LEADER", text)
        document = {"error": to_json(refused.error), **further}
        headers = error_headers(refused.error)
        return JsonReply(lambda: document, status=http_status(refused), headers=headers)

    async def _end_session(self, exchange: Exchange) -> SignOut:
        secret = self._secret(exchange.request)
        return await self._callers.log_out(secret, replace(exchange.context))

    def _reply(
        self, context: RequestContext, headers: dict[str, str] | None = None, **further: str
    ) -> JsonReply:
        document: JsonObject = {
            "auth_required": self._callers.auth_mode is AuthMode.REQUIRED,
            "auth_mode": self._callers.auth_mode.value,
            "principal": None if context.principal is ANONYMOUS else context.principal.name,
            "node_id": self._node.config.machine_id,
            "version": self._node.version,
            **further,
        }
        if context.principal.display_name:
            document["display_name"] = context.principal.display_name
        if self._callers.has_single_sign_on:
            is_only = self._node.config.oidc_hide_password_form
            document["single_sign_on"] = "only" if is_only else "offered"
        return JsonReply(lambda: document, headers=headers or {})

    def _secret(self, request: web.Request) -> str:
        """Looks only for this cookie, because parsing all of them takes a microsecond per byte."""
        pattern = rf';[ \t]*+{re.escape(self._cookie_name(request))}="?([^;"\s]*)'
        found: list[str] = re.findall(pattern, ";" + request.headers.get("Cookie", ""))
        return found[-1] if found else ""

    def _cookie_name(self, request: web.Request) -> str:
        """Includes the cluster, because browsers share cookies between all ports of a host.

        The prefix keeps plaintext pages and sibling domains from setting the cookie.
        """
        prefix = "__Host-" if _is_encrypted(request) else ""
        return f"{prefix}quorumq-session-{self._node.cluster_id()[:12]}"

    def _cookie(self, request: web.Request, secret: str) -> dict[str, str]:
        """Returns the header that sets the cookie, or that deletes it if `secret` is empty."""
        # The two negations round up to whole seconds.
        lifetime_s = -(-self._node.config.http_session_ms // 1000) if secret else 0
        cookie = f"{self._cookie_name(request)}={secret}; Max-Age={lifetime_s}; Path=/; HttpOnly"
        # An https origin on a plaintext connection means that a proxy has terminated TLS.
        is_secure = _is_encrypted(request) or request.headers.get("Origin", "").startswith("https:")
        return {"Set-Cookie": f"{cookie}; SameSite=Strict{'; Secure' if is_secure else ''}"}


def _is_encrypted(request: web.Request) -> bool:
    return isinstance(request.transport, TlsStream) and request.transport.is_encrypted


def _check_is_own_page(url: str, request: web.Request) -> None:
    """Requires the site that the request came from, which the browser guard has accepted. The path
    is free, because only the browser knows a proxy's prefix."""
    match = _PAGE_URL.fullmatch(url)
    if match is None:
        is_own = False
    elif origin := request.headers.get("Origin"):
        is_own = match[1] == origin
    else:
        is_own = match[2] == request.headers.get("Host")
    if not is_own:
        raise bad_request("redirect_uri", "must be the console's URL, without a query or fragment")


def _texts(body: JsonObject, names: tuple[str, ...]) -> list[str]:
    fields = json_input.as_object(body, "", names)
    return [json_input.as_text(fields.get(name), name) for name in names]


def _credentials(body: JsonObject) -> Credentials:
    fields = json_input.as_object(body, "", ("user", "password", "token"))
    given = {name: json_input.as_text(v, name) for name, v in fields.items() if v is not None}
    if given.keys() == {"token"}:
        return BearerToken(given["token"].strip())
    if given.keys() == {"user", "password"}:
        return Password(given["user"], given["password"])
    raise bad_request("token", "give either a token, or a user and a password")
