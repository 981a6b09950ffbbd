"""Decides who may read `/metrics`, which names the topics and subscriptions of all users."""

from __future__ import annotations

from google.protobuf.empty_pb2 import Empty

from node.api.access.callers import CallerApi
from node.api.auth.credentials import Credentials, Origin, parse_authorization
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.http.errors import http_status
from node.protocols.http.monitoring import Page, Scraper


async def refusal_of(callers: CallerApi, scraper: Scraper) -> Page | None:
    """Returns None if the scraper has logged in and may describe the cluster."""

    def credentials() -> Credentials | None:
        header = scraper.authorization
        if not header.isascii():
            raise RequestRefused("UNAUTHENTICATED", "the authorization header is not ASCII")
        return parse_authorization(header) if header else None

    origin = Origin(scraper.host, f"monitoring:{scraper.host}:{scraper.port}", protocol="http")
    context = RequestContext(origin=lambda: origin, credentials=credentials)
    try:
        await callers.check_metrics(Empty(), context)
    except RequestRefused as refused:
        return http_status(refused), f"{refused.error.message}\n".encode()
    return None
