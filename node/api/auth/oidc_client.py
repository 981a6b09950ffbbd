"""Speaks OIDC's authorization code flow with the issuer, as the client `oidc_client_id`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, quote_plus, urlencode

from node.api.auth import issuer_requests
from node.api.auth.issuer_requests import endpoint_in
from node.api.auth.options import OidcClientOptions, OidcOptions
from node.api.auth.permissions import AuthMethod
from node.api.auth.providers import http_client
from node.api.auth.providers.calls import CALLS_MAX, WAIT_S_MAX, ProviderCalls
from node.api.auth.providers.provider import LoginDenied, ProviderFailed, current_secret
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused, throttled

DISCOVERY_REFRESH_S = 300.0
RETRY_S = 5.0
TOKEN_LENGTH_MAX = 64_000
SIGN_IN_TIMEOUT_S = 10.0
# The answer may hold the only valid refresh token, so a renewal waits longer than a person would.
RENEWAL_TIMEOUT_S = 30.0
_LIFETIME_S_DEFAULT = 300  # of an access token, if the issuer does not state it
_LIFETIME_S_MAX = 86_400
_OAUTH_ERROR_STATUSES = (400, 401, 403)
_TEMPORARY_ERRORS = ("server_error", "temporarily_unavailable", "slow_down")
_CLIENT_ERRORS = ("invalid_client", "unauthorized_client")
_IN_HEADER = "client_secret_basic"
_IN_FORM = "client_secret_post"


class _Endpoints(NamedTuple):
    authorization: str
    token: str
    end_session: str  # This and the next are empty if the issuer has none.
    user_info: str
    secret_methods: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Tokens:
    """Holds the unverified response of the token endpoint. A missing token is empty."""

    access_token: str = field(repr=False)
    id_token: str = field(repr=False)
    refresh_token: str = field(repr=False)
    lifetime_s: int


class _ClientRejected(LoginDenied):
    """The issuer has refused the client's secret, and has not looked at the grant."""


class OidcClient:
    """Builds the URLs that a browser visits, and obtains tokens.

    Its methods raise RequestRefused: UNAUTHENTICATED if the issuer refuses, and THROTTLED if it
    gives no usable answer.
    """

    method = AuthMethod.OIDC
    title = "the OIDC issuer"

    def __init__(
        self, options: OidcOptions, client: OidcClientOptions, counters: NodeCounters
    ) -> None:
        self._options = options
        self._client = client
        self._endpoints: _Endpoints | None = None
        self._discovering = asyncio.Lock()
        self._discover_at = -math.inf
        self._accepted_method = ""  # how the secret was sent when the issuer last granted tokens
        # Anyone can start a sign-in, so the other turns are left to renewals.
        self._sign_ins = asyncio.Semaphore(CALLS_MAX // 2)
        self.calls = ProviderCalls(self, counters)

    async def probe(self) -> None:
        """Raises ProviderFailed unless the token endpoint answers."""
        if self._endpoints is None:
            self._endpoints = await self._discover()
        async with issuer_requests.request("OPTIONS", self._endpoints.token, self._options) as got:
            if got.status in http_client.GATEWAY_ERRORS:
                raise http_client.unexpected_status(got)

    async def authorization_url(self, parameters: Mapping[str, str]) -> str:
        endpoints = await self._current_endpoints()
        query = dict(parse_qsl(self._client.authorization_parameters))
        query["response_type"] = "code"
        query["response_mode"] = "query"
        query["client_id"] = self._client.client_id
        query["scope"] = " ".join(dict.fromkeys(("openid", *self._client.scopes.split())))
        return _with_query(endpoints.authorization, {**query, **parameters})

    def end_session_url(self, redirect_uri: str) -> str:
        """Returns where a browser signs out at the issuer, or an empty string."""
        if self._endpoints is None or not self._endpoints.end_session:
            return ""
        query = {"client_id": self._client.client_id, "post_logout_redirect_uri": redirect_uri}
        return _with_query(self._endpoints.end_session, query)

    async def redeem(self, code: str, code_verifier: str, redirect_uri: str) -> Tokens:
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "code_verifier": code_verifier,
            "redirect_uri": redirect_uri,
        }
        endpoints = await self._current_endpoints()
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await self._sign_ins.acquire()
        except TimeoutError:
            raise throttled("too many sign-ins are waiting", RETRY_S) from None
        try:
            return await self._call(lambda: self._obtain(form, endpoints, SIGN_IN_TIMEOUT_S))
        finally:
            self._sign_ins.release()

    async def refresh(self, refresh_token: str) -> Tokens:
        form = {"grant_type": "refresh_token", "refresh_token": refresh_token}
        endpoints = await self._current_endpoints()

        async def obtain() -> Tokens:
            try:
                return await self._obtain(form, endpoints, RENEWAL_TIMEOUT_S)
            except _ClientRejected as rejected:  # That says nothing about the person.
                raise ProviderFailed(str(rejected)) from None

        return await self._call(obtain)

    async def user_info(self, access_token: str) -> dict[str, Any] | None:
        """Returns the claims about a token's owner, or None if the issuer has no such endpoint."""
        url = (await self._current_endpoints()).user_info
        return await self._call(lambda: self._get_user_info(url, access_token)) if url else None

    async def _call[T](self, start: Callable[[], Awaitable[T]]) -> T:
        try:
            async with self.calls.turn():
                return await self.calls.run(start())
        except LoginDenied as denial:
            raise RequestRefused("UNAUTHENTICATED", str(denial)) from None
        except ProviderFailed:
            raise _unavailable() from None

    async def _current_endpoints(self) -> _Endpoints:
        """Keeps the last endpoints while discovery fails."""
        loop = asyncio.get_running_loop()
        if self._endpoints is not None and self._discovering.locked():
            return self._endpoints
        async with self._discovering:
            if loop.time() >= self._discover_at:
                # This is set first, so that callers who disconnect cannot cause many requests.
                self._discover_at = loop.time() + RETRY_S
                try:
                    self._endpoints = await self._discover()
                    self._discover_at = loop.time() + DISCOVERY_REFRESH_S
                except ProviderFailed as failure:
                    self._discover_at = loop.time() + RETRY_S
                    self.calls.note_failure(failure)
        if self._endpoints is None:
            raise _unavailable()
        return self._endpoints

    async def _discover(self) -> _Endpoints:
        document = await issuer_requests.discover(self._options)

        def optional(name: str) -> str:
            return endpoint_in(document, name) if document.get(name) else ""

        listed = document.get("token_endpoint_auth_methods_supported")
        supported = listed if isinstance(listed, list) else []
        methods = tuple(one for one in (_IN_HEADER, _IN_FORM) if one in supported)
        return _Endpoints(
            authorization=endpoint_in(document, "authorization_endpoint"),
            token=endpoint_in(document, "token_endpoint"),
            end_session=optional("end_session_endpoint"),
            user_info=optional("userinfo_endpoint"),
            secret_methods=methods or (_IN_HEADER,),
        )

    async def _obtain(
        self, form: dict[str, str], endpoints: _Endpoints, timeout_s: float
    ) -> Tokens:
        """An issuer may accept a secret only in the way that the client was registered for, and
        does not publish which that is. The default is the header (OIDC Core, section 9)."""
        methods = sorted(endpoints.secret_methods, key=lambda one: one != self._accepted_method)
        try:
            return await self._post(endpoints.token, form, methods[0], timeout_s)
        except _ClientRejected:
            if len(methods) == 1 or self._client.secret_file is None:
                raise
        return await self._post(endpoints.token, form, methods[1], timeout_s)

    async def _post(self, url: str, form: dict[str, str], method: str, timeout_s: float) -> Tokens:
        fields, authorization = self._credentials(method)
        async with issuer_requests.request(
            "POST",
            url,
            self._options,
            authorization=authorization,
            form=urlencode(form | fields),
            timeout_s=timeout_s,
        ) as response:
            if response.status not in (200, *_OAUTH_ERROR_STATUSES):
                raise http_client.unexpected_status(response)
            document = await issuer_requests.read_json(response)
        tokens = _tokens_in(document, response.status)
        self._accepted_method = method
        return tokens

    def _credentials(self, method: str) -> tuple[dict[str, str], str]:
        """Returns the fields of the form, and the header Authorization."""
        client_id = self._client.client_id
        if self._client.secret_file is None:
            return {"client_id": client_id}, ""
        secret = current_secret("oidc_client_secret_file", self._client.secret_file)
        if method == _IN_FORM:
            return {"client_id": client_id, "client_secret": secret}, ""
        return {}, http_client.basic_authorization(f"{quote_plus(client_id)}:{quote_plus(secret)}")

    async def _get_user_info(self, url: str, access_token: str) -> dict[str, Any]:
        bearer = f"Bearer {access_token}"
        async with issuer_requests.request("GET", url, self._options, authorization=bearer) as got:
            if got.status in _OAUTH_ERROR_STATUSES:
                raise LoginDenied("the identity provider refuses to describe the account")
            if got.status != 200:
                raise http_client.unexpected_status(got)
            document = await issuer_requests.read_json(got)
        if not isinstance(document, dict):
            raise ProviderFailed("the UserInfo endpoint's answer is not a JSON object")
        return document


def _tokens_in(document: object, status: int) -> Tokens:
    """Raises LoginDenied for a refusal, and ProviderFailed for what is no answer."""
    match document:
        case {"error": str(error)} if error in _TEMPORARY_ERRORS:
            raise ProviderFailed(f"it reports {error}")
        case {"error": str(error), **rest}:
            detail = f"{error}: {rest.get('error_description') or 'no reason given'}"
            text = f"the identity provider answered {detail[:300]!a}"
            is_client = error in _CLIENT_ERRORS or (status == 401 and error != "invalid_grant")
            raise _ClientRejected(text) if is_client else LoginDenied(text)
        case {"access_token": access_token, **rest} if access_token and status == 200:
            if rest.get("error"):
                raise ProviderFailed("the answer reports an error")
            return Tokens(
                access_token=_token(access_token),
                id_token=_token(rest.get("id_token") or ""),
                refresh_token=_token(rest.get("refresh_token") or ""),
                lifetime_s=_lifetime_s(rest.get("expires_in")),
            )
    raise ProviderFailed(f"the answer has the status {status} and grants no access token")


def _token(value: object) -> str:
    if isinstance(value, str) and value.isascii() and len(value) <= TOKEN_LENGTH_MAX:
        return value
    raise ProviderFailed(f"a token is not ASCII text of at most {TOKEN_LENGTH_MAX} characters")


def _lifetime_s(expires_in: object) -> int:
    if isinstance(expires_in, int | float) and expires_in >= 1:
        return int(min(expires_in, _LIFETIME_S_MAX))
    return _LIFETIME_S_DEFAULT


def _with_query(url: str, query: Mapping[str, str]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(query, quote_via=quote)}"


def _unavailable() -> RequestRefused:
    text = "the identity provider gives no usable answer; the node's log has the cause"
    return throttled(text, RETRY_S)
