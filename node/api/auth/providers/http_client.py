"""Sends the HTTP requests to a login service and to the OIDC issuer."""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import aiohttp
from yarl import URL

from node.api.auth.providers.provider import ProviderFailed, cause_of
from quorumq import __version__

GATEWAY_ERRORS = (502, 503, 504)
# aiohttp's default of 8 KiB is too little for a long Content-Security-Policy or Set-Cookie.
HEADER_BYTES_MAX = 64 << 10


@asynccontextmanager
async def request(
    method: str,
    url: URL,
    *,
    headers: Mapping[str, str],
    form: str | None = None,
    tls: ssl.SSLContext,
    timeout_s: float,
    proxy: str | None = None,
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Yields the response. The timeout includes reading it. Raises ProviderFailed.

    It uses a new connection, so that no login meets one that the server has just closed. It follows
    no redirect, which could send a secret to another host, or without TLS.
    """
    sent = {"Accept-Encoding": "identity", "User-Agent": f"quorumq/{__version__}", **headers}
    if form is not None:
        sent["Content-Type"] = "application/x-www-form-urlencoded"
    try:
        async with (
            asyncio.timeout(timeout_s),
            aiohttp.ClientSession(
                auto_decompress=False, max_field_size=HEADER_BYTES_MAX
            ) as session,
            session.request(
                method, url, data=form, headers=sent, ssl=tls, proxy=proxy, allow_redirects=False
            ) as response,
        ):
            yield response
    except aiohttp.ClientConnectorCertificateError as error:
        raise ProviderFailed(cause_of(error.certificate_error)) from None
    except aiohttp.ClientConnectorError as error:
        raise ProviderFailed(cause_of(error.os_error)) from None
    except aiohttp.ServerDisconnectedError:
        raise ProviderFailed("the service closed the connection") from None
    except aiohttp.ClientResponseError:  # Its own text quotes the answer.
        text = f"the answer is malformed, or a header has more than {HEADER_BYTES_MAX} bytes"
        raise ProviderFailed(text) from None
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError, ValueError) as error:
        raise ProviderFailed(cause_of(error)) from None


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    body = bytearray()
    while chunk := await response.content.read(bytes_max):
        body += chunk
        if len(body) > bytes_max:
            raise ProviderFailed(f"the answer has more than {bytes_max} bytes")
    return bytes(body)


def unexpected_status(response: aiohttp.ClientResponse) -> ProviderFailed:
    return ProviderFailed(f"the answer has the status {response.status}")


def basic_authorization(user_and_password: str) -> str:
    return f"Basic {b64encode(user_and_password.encode()).decode()}"
