"""How a refusal leaves the node: what every gRPC client can take."""

from __future__ import annotations

import base64
from urllib.parse import quote

import pytest

from node.base.rpc.errors import RequestRefused, status_of

# Java's client takes 8 KiB, and counts 32 bytes more for each.
TRAILERS_BYTES_MAX = 7 << 10


@pytest.mark.parametrize("text", ["a" * 5_000, "ü" * 5_000, "語" * 5_000, "%" * 5_000])
def test_the_largest_refusal_fits_into_the_trailers_of_every_client(text: str) -> None:
    refused = RequestRefused(
        "BAD_CONFIG",
        text,
        retriable=True,
        retry_after_ms=10**9,
        violations=[(text[:200], text) for _ in range(30)],
        limit=("subscriptions_per_topic", 2**53 - 1),
        feature="config.31",
        earliest_offset=2**53 - 1,
        latest_offset=2**53 - 1,
    )
    status = status_of(refused)
    sent = [("grpc-message", quote(status.details)), ("grpc-status", "3")]
    for name, value in status.trailers:
        sent.append((name, base64.b64encode(value).decode() if isinstance(value, bytes) else value))
    assert sum(32 + len(name) + len(value) for name, value in sent) <= TRAILERS_BYTES_MAX
    assert status.details
