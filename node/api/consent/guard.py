"""Puts the check of consent in front of a call's handler. gate.py implements that check."""

from __future__ import annotations

from google.protobuf.message import Message

from node.api.access.admission import Serve
from node.api.context import RequestContext

RequireConsent = Serve[Message, None]


def guarded[Q: Message, R](
    require_consent: RequireConsent | None, serve: Serve[Q, R]
) -> Serve[Q, R]:
    """`require_consent` is None for an API that only other brokers' protocols use."""

    async def checked(request: Q, context: RequestContext) -> R:
        if require_consent is not None:
            await require_consent(request, context)
        return await serve(request, context)

    return checked
