"""Configures aiohttp's parser for the connections of the HTTP port."""

from __future__ import annotations

import asyncio

from aiohttp import web
from aiohttp.http import HttpProcessingError

from node.auth.credentials import AUTHORIZATION_BYTES_MAX
from node.protocols.connection.trusted_proxies import TrustedProxies
from node.protocols.http import server_log
from node.protocols.http.browser_guard import SECURITY_HEADERS
from node.protocols.http.proto_json import to_json
from node.rpc.errors import RequestRefused

LINE_BYTES_MAX = 32 << 10  # This fits the offsets of 1,000 partitions.
HEADER_BYTES_MAX = AUTHORIZATION_BYTES_MAX + 100
REQUEST_HEADERS_MAX = 64


class ApiConnection(web.RequestHandler):
    """Parses the requests of one connection."""

    proxies = TrustedProxies()  # The server replaces this with those of the node.

    def __init__(self, server: web.Server, *, header_bytes_max: int = HEADER_BYTES_MAX) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type] # aiohttp documents None for no log
            logger=server_log.logger,
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=header_bytes_max,
            max_headers=REQUEST_HEADERS_MAX,
        )

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Replaces aiohttp's answer to a malformed request, which may quote credentials."""
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        text = "the request is not valid HTTP, or its URL or its headers are too large"
        response = self.malformed_response(text)
        response.force_close()
        return response

    def malformed_response(self, text: str) -> web.Response:
        return web.json_response(
            {"error": to_json(RequestRefused("BAD_REQUEST", text).error)},
            status=400,
            headers={**SECURITY_HEADERS, "Server": "quorumq"},
        )
