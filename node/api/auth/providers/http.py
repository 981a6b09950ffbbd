"""Checks a password at a service that implements `user_path` of RabbitMQ's HTTP backend."""

from __future__ import annotations

import re
from contextlib import AbstractAsyncContextManager
from urllib.parse import urlencode

import aiohttp
from yarl import URL

from node.api.auth.credentials import Password
from node.api.auth.options import HttpLoginOptions
from node.api.auth.permissions import AuthMethod, Principal, is_garbled
from node.api.auth.providers import http_client
from node.api.auth.providers.password_guard import PasswordGuard
from node.api.auth.providers.provider import (
    LoginDenied,
    ProviderFailed,
    Trace,
    current_secret,
    principal_of,
    tls_context,
)

ANSWER_BYTES_MAX = 64 << 10
_ANSWER = re.compile(r"(allow|deny)(?:\s+(.*))?", re.ASCII | re.IGNORECASE | re.DOTALL)


class HttpProvider:
    """Sends one request for each login, and turns the tags of the answer into groups."""

    method = AuthMethod.HTTP
    title = "the HTTP login service"

    def __init__(self, options: HttpLoginOptions, timeout_s: float, guard: PasswordGuard) -> None:
        self._options = options
        self._guard = guard
        self._timeout_s = timeout_s
        self._url = URL(options.user_path)
        self._tls = tls_context(options.ca_file)

    async def log_in(self, credentials: Password, trace: Trace) -> Principal:
        account = f"http:{credentials.user}"
        if credentials.mqtt_client_id is not None:
            # The service may refuse one device, and accept others that have the same password.
            account += f"\0{credentials.mqtt_client_id}"  # No name contains NUL.
        if credentials.mqtt_vhost != "/":
            account += f"\0{credentials.mqtt_vhost}"
        async with self._guard.attempt(account, credentials.password):
            return await self._ask(credentials, trace)

    async def _ask(self, credentials: Password, trace: Trace) -> Principal:
        fields = {"username": credentials.user, "password": credentials.password}
        if credentials.mqtt_client_id is not None:
            fields |= {"vhost": credentials.mqtt_vhost, "client_id": credentials.mqtt_client_id}
        method = self._options.method.upper()
        trace(f"sending {', '.join(fields)} by {method} to {self._url.with_query(None)}")
        async with self._request(method, urlencode(fields)) as response:
            if response.status not in (200, 201):
                raise http_client.unexpected_status(response)
            body = await http_client.read_body(response, ANSWER_BYTES_MAX)
        answer = _ANSWER.fullmatch(body.strip().decode(errors="surrogateescape"))
        if answer is None:
            raise ProviderFailed("the answer is neither `allow` nor `deny`")
        rest = answer[2] or ""
        if answer[1].lower() == "deny":
            reason = rest.replace(credentials.password, "***")[:200]
            raise LoginDenied(f"the service answered `deny`{f': {reason!r}' if reason else ''}")
        trace("the service answered `allow`")
        tags = rest.lower().split()
        # A tag in another encoding would not match the deny entries that name it.
        if any(map(is_garbled, tags)):
            raise ProviderFailed("a tag in the answer is not UTF-8 text")
        return principal_of(self.method, credentials.user, tags)

    async def probe(self) -> None:
        async with self._request("OPTIONS", "") as response:
            if response.status in http_client.GATEWAY_ERRORS:
                raise http_client.unexpected_status(response)

    def _request(
        self, method: str, form: str
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        url = self._url
        if form and method != "POST":
            url = URL(f"{url}{'&' if url.query_string else '?'}{form}", encoded=True)
        return http_client.request(
            method,
            url,
            headers=self._authorization(),
            form=form if method == "POST" else None,
            tls=self._tls,
            timeout_s=self._timeout_s,
        )

    def _authorization(self) -> dict[str, str]:
        if self._options.credentials_file is None:
            return {}
        secret = current_secret("auth_http_credentials_file", self._options.credentials_file)
        return {"Authorization": http_client.basic_authorization(secret)}
