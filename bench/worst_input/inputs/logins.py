"""Inputs for JWTs, SCRAM and the headers of proxies, each sent on many connections at once."""

from __future__ import annotations

import asyncio
import json
import struct
import time
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from bench.worst_input.probed_node import ProbedNode, Stream

_CONNECTIONS = 200
_BYTES = 32_000
_SASL_HANDSHAKE, _API_VERSIONS, _SASL_AUTHENTICATE = 17, 18, 36
_HEADER = {"alg": "RS512", "kid": "key"}
_NESTED: list[object] = [[]] * 7_500
_MODULUS = b"\xff" * 512


@asynccontextmanager
async def node_settings() -> AsyncIterator[dict[str, str]]:
    """Runs an OIDC issuer on loopback, and makes the node trust it and local proxies."""

    async def keys(_request: web.BaseRequest) -> web.Response:
        key = {"kty": "RSA", "kid": "key", "n": _base64(_MODULUS).decode(), "e": "AQAB"}
        return web.json_response({"keys": [key]})

    async with RawTestServer(keys) as issuer:
        yield {
            "oidc_issuer": str(issuer.make_url("/")),
            "oidc_jwks_url": str(issuer.make_url("/keys")),
            "oidc_audience": "bench",
            "proxy_protocol_networks": "127.0.0.1/32",
            "proxy_protocol_listeners": "kafka",
            "trusted_proxies": "127.0.0.1/32",
            "trusted_proxy_header": "forwarded",
        }


def _base64(data: bytes) -> bytes:
    return urlsafe_b64encode(data).rstrip(b"=")


def _sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _request(key: int, version: int, body: bytes = b"") -> bytes:
    return _sized(struct.pack(">hhih", key, version, 1, 0) + body)


def _proxy_header(stream: Stream, padding: bytes = b"") -> bytes:
    """Claims a documentation address per connection, so that failed logins are not throttled."""
    address = 0x2001_0DB8 << 96 | stream[1].get_extra_info("sockname")[1] << 80
    body = int(address).to_bytes(16) + bytes(20) + padding
    return b"\r\n\r\n\0\r\nQUIT\n\x21\x21" + len(body).to_bytes(2) + body


async def _connections(node: ProbedNode, port: str = "kafka") -> list[Stream]:
    return [await node.connect(port) for _ in range(_CONNECTIONS)]


async def _answers(streams: list[Stream], requests: Iterable[bytes]) -> list[bytes]:
    for (_, writer), request in zip(streams, list(requests), strict=True):
        writer.write(request)
    return [await one.readexactly(int.from_bytes(await one.readexactly(4))) for one, _ in streams]


async def _begun(node: ProbedNode, mechanism: bytes) -> list[Stream]:
    streams = await _connections(node)
    handshake = _request(_SASL_HANDSHAKE, 1, len(mechanism).to_bytes(2) + mechanism)
    await _answers(streams, (_proxy_header(one) + handshake for one in streams))
    return streams


async def _step(streams: list[Stream], messages: Iterable[bytes], expected: str) -> list[bytes]:
    requests = (_request(_SASL_AUTHENTICATE, 0, _sized(one)) for one in messages)
    answers = await _answers(streams, requests)
    for answer in answers:
        assert expected.encode() in answer, answer[:200]
    return answers


async def _refused(node: ProbedNode, mechanism: bytes, message: bytes, expected: str) -> str:
    await _step(await _begun(node, mechanism), [message] * _CONNECTIONS, expected)
    return expected


async def _jwt(node: ProbedNode, header: object, claims: object) -> str:
    parts = [json.dumps(one, separators=(",", ":")).encode() for one in (header, claims)]
    token = b".".join(map(_base64, (*parts, b"\1" * len(_MODULUS))))
    message = b"n,,\1auth=Bearer %b\1\1" % token
    return await _refused(node, b"OAUTHBEARER", message, "Signature verification failed")


async def jwt_header_before_login(node: ProbedNode) -> str:
    return await _jwt(node, {**_HEADER, "x": _NESTED}, {})


async def jwt_claims_before_login(node: ProbedNode) -> str:
    return await _jwt(node, _HEADER, {"x": _NESTED})


async def scram_first_before_login(node: ProbedNode) -> str:
    """The line break at the end makes the pattern backtrack."""
    name = b"=2C" * 600
    message = (b"n,a=%b,n=%b,r=%b" % (name, name, b"r" * 500)).ljust(_BYTES, b",") + b"\n"
    return await _refused(node, b"SCRAM-SHA-512", message, "first SCRAM message is malformed")


async def _scram(node: ProbedNode, ending: bytes, expected: str) -> str:
    streams = await _begun(node, b"SCRAM-SHA-512")
    firsts = ((b"n,,n=u%d,r=r" % n).ljust(_BYTES, b",") for n in range(_CONNECTIONS))
    challenges = await _step(streams, firsts, ",i=")
    nonces = (one[one.index(b"r=") :].partition(b",")[0] for one in challenges)
    proofs = (b",p=" + b"A" * 100) * (_BYTES // 103)
    await _step(streams, (b"c=biws," + one + b",x" + proofs + ending for one in nonces), expected)
    return expected


async def scram_final_before_login(node: ProbedNode) -> str:
    return await _scram(node, b"!", "final SCRAM message is malformed")


async def scram_proof_before_login(node: ProbedNode) -> str:
    return await _scram(node, b"", "password is wrong")


async def proxy_header_before_login(node: ProbedNode) -> str:
    """Sends the largest header, filled with empty options, in many pieces."""
    streams = await _connections(node)
    headers = [_proxy_header(one, b"\4\0\0" * 1_348) for one in streams]
    for at in range(0, len(headers[0]), 64):
        for (_, writer), header in zip(streams, headers, strict=True):
            writer.write(header[at : at + 64])
        await asyncio.sleep(0)
    return f"{len(await _answers(streams, [_request(_API_VERSIONS, 0)] * _CONNECTIONS))} answers"


async def _status(streams: list[Stream], request: bytes, expected: str) -> str:
    for _, writer in streams:
        writer.write(request)
    statuses = [(await reader.readline()).decode().strip() for reader, _ in streams]
    assert expected in statuses[0], statuses[0]  # Later ones may be throttled.
    return statuses[0]


async def forwarded_header_before_login(node: ProbedNode) -> str:
    streams = await _connections(node, "http")
    hops = (b"Forwarded: " + b";" * 16_000 + b"for=127.0.0.1\r\n") * 16
    head = b"GET /api/v1/topics/any/records HTTP/1.1\r\nHost: localhost\r\n"
    return await _status(streams, head + hops + b"\r\n", "401")


async def signed_query_before_login(node: ProbedNode) -> str:
    streams, now = await _connections(node, "sqs"), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    request = (
        f"GET /?{'%&' * 4_000} HTTP/1.1\r\nHost: localhost\r\nX-Amz-Date: {now}\r\n"
        f"Authorization: AWS4-HMAC-SHA256 Credential=QMQK0123456789abcdef/{now[:8]}/us-east-1/sqs/"
        f"aws4_request, SignedHeaders=host;x-amz-date, Signature={'0' * 64}\r\n\r\n"
    )
    return await _status(streams, request.encode(), "403")
