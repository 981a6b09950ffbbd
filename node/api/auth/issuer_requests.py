"""Sends requests to the OIDC issuer, and downloads its documents. All raise ProviderFailed."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass, url2pathname

import aiohttp
from yarl import URL

from node.api.auth.options import OidcOptions
from node.api.auth.providers import http_client
from node.api.auth.providers.provider import ProviderFailed, cause_of, current_secret, tls_context
from node.base.config.checks import is_protected_url

DOWNLOAD_TIMEOUT_S = 6.0
_ATTEMPTS = 3
_RETRIES_WITHIN_S = 3.0
_PAUSE_S = 0.1
_REDIRECTS = (301, 302, 303, 307, 308)
_REDIRECTS_MAX = 10
_DOCUMENT_BYTES_MAX = 1 << 20


async def discover(options: OidcOptions) -> dict[str, Any]:
    """Returns the issuer's discovery document."""
    url = f"{options.issuer.rstrip('/')}/.well-known/openid-configuration"
    document = await get_document(url, options)
    if not isinstance(document, dict) or not isinstance(issuer := document.get("issuer"), str):
        raise ProviderFailed("the discovery document lacks the issuer")
    if issuer != options.issuer:
        raise ProviderFailed(f"the discovery document names the issuer {issuer[:200]!r}")
    return document


def endpoint_in(discovery: Mapping[str, Any], name: str) -> str:
    """Returns a URL of the discovery document, unless it is missing or unsafe."""
    url = discovery.get(name)
    if isinstance(url, str) and url.isprintable() and is_protected_url(url):
        is_downgrade = discovery["issuer"].startswith("https:") and not url.startswith("https:")
        if not is_downgrade:
            return url
    raise ProviderFailed(f"the discovery document lacks an https:// {name}")


async def get_document(url: str, options: OidcOptions) -> object:
    """Downloads JSON, and retries after a brief failure."""
    if url.startswith("file:"):
        return _parse(await asyncio.to_thread(_read_file, url))
    now = asyncio.get_running_loop().time
    retry_until = now() + _RETRIES_WITHIN_S
    for _ in range(_ATTEMPTS - 1):
        try:
            return await _download(url, options)
        except ProviderFailed:
            if now() > retry_until:
                raise
        await asyncio.sleep(_PAUSE_S)
    return await _download(url, options)


@asynccontextmanager
async def request(
    method: str,
    url: str,
    options: OidcOptions,
    *,
    authorization: str = "",
    form: str | None = None,
    timeout_s: float = DOWNLOAD_TIMEOUT_S,
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Sends one request, through the environment's proxy if there is one."""
    headers = {"Accept": "application/json, */*"}
    if authorization:
        headers["Authorization"] = authorization
    try:
        target = URL(url).with_user(None)
        # The CA file may have been replaced, and loading the system's CAs is slow.
        tls = await asyncio.to_thread(tls_context, options.ca_file)
    except (OSError, ValueError) as error:
        raise ProviderFailed(cause_of(error)) from None
    async with http_client.request(
        method,
        target,
        headers=headers,
        form=form,
        tls=tls,
        timeout_s=timeout_s,
        proxy=_proxy_for(target),
    ) as response:
        yield response


async def read_json(response: aiohttp.ClientResponse) -> object:
    return _parse(await http_client.read_body(response, _DOCUMENT_BYTES_MAX))


async def _download(url: str, options: OidcOptions) -> object:
    """Follows redirects only to HTTPS, and passes the credentials on only to the same server."""
    authorization = _authorization(url, options)
    for _ in range(_REDIRECTS_MAX):
        async with request("GET", url, options, authorization=authorization) as response:
            if response.status == 200:
                return await read_json(response)
            target = urljoin(url, response.headers.get("Location", ""))
            if response.status not in _REDIRECTS or not target.startswith("https://"):
                raise http_client.unexpected_status(response)
            if URL(target).origin() != response.url.origin():
                authorization = ""
            url = target
    raise ProviderFailed("there are too many redirects")


def _proxy_for(url: URL) -> str | None:
    """Plain HTTP takes no proxy, because it is allowed only as long as it stays on loopback."""
    proxy = getproxies().get("https")
    if not proxy or url.scheme != "https" or proxy_bypass(url.authority):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _read_file(url: str) -> bytes:
    try:
        return Path(url2pathname(urlsplit(url).path)).read_bytes()
    except OSError as error:
        raise ProviderFailed(f"cannot read {url}: {error.strerror}") from None


def _parse(data: bytes) -> object:
    with suppress(ValueError, RecursionError):
        return json.loads(data)
    raise ProviderFailed("the answer is not JSON")


def _authorization(url: str, options: OidcOptions) -> str:
    if options.credentials_file is not None:
        # The file is read every time, because Kubernetes rotates the tokens that it mounts.
        secret = current_secret("oidc_credentials_file", options.credentials_file)
    else:
        authority = url.split("/")[2]
        secret = unquote(authority.rpartition("@")[0])
    if ":" in secret:
        return http_client.basic_authorization(secret)
    if not (secret.isascii() and secret.isprintable()):
        raise ProviderFailed("the credentials are neither a token nor user:password")
    return f"Bearer {secret}" if secret else ""
