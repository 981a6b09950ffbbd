"""Checks that the node's HTTP requests accept an answer with a long header."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest

from node.api.auth.credentials import Password
from node.api.auth.issuer_requests import get_document
from node.api.auth.options import HttpLoginOptions, OidcOptions
from node.api.auth.providers.http import HttpProvider
from node.api.auth.providers.password_guard import PasswordGuard
from node.api.auth.providers.provider import ProviderFailed
from node.protocols.sources.drains.transport import http_request, http_session


@asynccontextmanager
async def answering(body, header_bytes=65_000):
    async def serve(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(
                b"HTTP/1.1 200 OK\r\nContent-Security-Policy: %s\r\nContent-Length: %d\r\n\r\n%s"
                % (b"a" * header_bytes, len(body), body)
            )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"


async def log_in(url):
    options = HttpLoginOptions(user_path=url, method="get", ca_file=None, credentials_file=None)
    provider = HttpProvider(options, timeout_s=60, guard=PasswordGuard())
    return await provider.log_in(Password("ada", "secret"), print)


async def test_of_the_issuer():
    async with answering(b'{"keys": []}') as url:
        options = OidcOptions(issuer=url, audience="broker", jwks_url=url)
        assert await get_document(url, options) == {"keys": []}


async def test_of_a_login_service():
    async with answering(b"allow") as url:
        assert (await log_in(url)).name == "http:ada"


async def test_of_a_broker_that_is_drained():
    async with answering(b"[]") as url, http_session(None) as session:
        assert (await http_request(session, url, {})).body == b"[]"


async def test_a_header_has_a_limit():
    async with answering(b"allow", header_bytes=70_000) as url:
        with pytest.raises(ProviderFailed, match="a header has more than 65536 bytes"):
            await log_in(url)
