"""Cuts received bytes into frames, turns frames into requests, and responses into frames.

A frame begins with its size. kafka-python decodes and encodes the bodies. A flexible version of an
API is one with compact lengths and tagged fields.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from struct import Struct
from struct import error as ShortRead
from typing import Any, NamedTuple

from kafka.protocol.metadata import ApiVersionsRequest

from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.protocols.connection.output import Buffer
from node.protocols.kafka.long_messages import RequestDecoder, ResponseEncoder, count_elements
from node.protocols.kafka.request_check import (
    STEP_ELEMENTS,
    LongStruct,
    MalformedRequest,
    RequestCheck,
)
from node.protocols.kafka.routes import KafkaRoute

_REQUEST_HEADER = Struct(">hhih")  # API key, version, correlation id, length of the client id
_RESPONSE_HEADER = Struct(">ii")  # size, correlation id
_API_VERSIONS: int = ApiVersionsRequest.API_KEY
_UNDECODABLE = (ShortRead, IndexError, ValueError)

_HEAD = Struct(">ih")  # size, API key
_SIZE_BYTES = 4
_SMALL_CHUNK_BYTES = 4_096


class FrameBuffer:
    """Keeps received chunks, and copies each byte of a large frame once."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: deque[bytes | memoryview] = deque()

    def feed(self, data: bytes) -> None:
        self.size += len(data)
        # Small chunks are joined, because each bytes object has about 40 bytes of overhead.
        if self._chunks and len(self._chunks[-1]) + len(data) <= _SMALL_CHUNK_BYTES:
            data = b"".join((self._chunks.pop(), data))
        self._chunks.append(data)

    def head(self) -> tuple[int, int] | None:
        """Returns the size that the next frame announces and its API key, once they are here."""
        if self.size < _HEAD.size:
            return None
        chunks = self._chunks
        while len(chunks[0]) < _HEAD.size:
            chunks.appendleft(b"".join((chunks.popleft(), chunks.popleft())))
        return _HEAD.unpack_from(chunks[0])

    def take(self, size: int) -> memoryview | None:
        """Removes the next frame if it is complete, and returns it without its size."""
        missing = _SIZE_BYTES + size
        if self.size < missing:
            return None
        self.size -= missing
        parts = []
        while missing:
            chunk = memoryview(self._chunks.popleft())
            if len(chunk) > missing:
                self._chunks.appendleft(chunk[missing:])
                chunk = chunk[:missing]
            parts.append(chunk)
            missing -= len(chunk)
        frame = parts[0] if len(parts) == 1 else memoryview(b"".join(parts))
        return frame[_SIZE_BYTES:]

    def clear(self) -> None:
        self.size = 0
        self._chunks.clear()


class ParsedRequest(NamedTuple):
    """Holds a request's header and body. The body is None for an ApiVersions that is too new.

    If the request `is_long`, the body is still encoded, and `long_body` decodes it.
    """

    route: KafkaRoute
    version: int
    correlation_id: int
    client_id: str
    body: Any
    elements: int = 0  # of the decoded arrays, as a measure of the work
    is_long: bool = False


def parse_request(frame: bytes | memoryview, routes: Mapping[int, KafkaRoute]) -> ParsedRequest:
    """Parses a frame without its size. `routes` are by API key. Raises MalformedRequest."""
    data = memoryview(frame)
    try:
        key, version, correlation_id, id_bytes = _REQUEST_HEADER.unpack_from(data)
        route = routes.get(key)
        if route is None or not route.min_version <= version <= route.max_version:
            if route is not None and key == _API_VERSIONS:
                # The answer in version 0 tells the client which versions to use instead.
                return ParsedRequest(route, 0, correlation_id, "", None)
            raise MalformedRequest(f"version {version} of API {key} is not supported")
        at = _REQUEST_HEADER.size + max(id_bytes, 0)  # A null client id has the length -1.
        client_id = str(data[_REQUEST_HEADER.size : at], "utf-8", "replace")
        is_flexible = route.request.flexible_version_q(version)
        if is_flexible:
            has_tags = data[at] != 0
            at = RequestCheck(data, is_flexible=True).tagged_fields(at) if has_tags else at + 1
        if at > len(data):
            raise MalformedRequest("the request header is truncated")
        body: Any = data[at:]
        check = RequestCheck(body, is_flexible=is_flexible)
        if not route.is_raw:
            try:
                end = check.struct(route.request._struct, version)
            except LongStruct:
                return ParsedRequest(route, version, correlation_id, client_id, body, is_long=True)
            body = route.request.decode(body[:end], version=version)
    except _UNDECODABLE as error:
        raise MalformedRequest(f"the request cannot be decoded: {error}") from None
    return ParsedRequest(route, version, correlation_id, client_id, body, check.elements)


def long_body(request: ParsedRequest) -> Steps[Any]:
    """Returns the decoded body of a request that `is_long`. Raises MalformedRequest."""
    kind = request.route.request
    version = request.version
    decoder = RequestDecoder(request.body, version, is_flexible=kind.flexible_version_q(version))
    try:
        return (yield from decoder.steps(kind._struct, kind))
    except _UNDECODABLE as error:
        raise MalformedRequest(f"the request cannot be decoded: {error}") from None


async def encode_response(
    request: ParsedRequest, response: Any, throttle_ms: int, work: WorkBudget
) -> list[Buffer]:
    """Returns the parts of the frame for what a handler returned."""
    kind = request.route.request
    is_flexible = kind.flexible_version_q(request.version)
    if isinstance(response, list):
        parts = response
    elif isinstance(response, bytes | bytearray | memoryview):
        parts = [response]
    else:
        if throttle_ms:
            response.throttle_time_ms = throttle_ms
        response.API_VERSION = request.version
        if count_elements(response) <= STEP_ELEMENTS:
            parts = [response.encode()]
        else:
            encoder = ResponseEncoder(request.version, is_flexible=is_flexible)
            parts = await work.run(encoder.steps(response))
    # The header of ApiVersions never has tags: a client reads it before it knows the versions.
    has_tags = is_flexible and kind is not ApiVersionsRequest
    tag_count = b"\0" if has_tags else b""
    size = 4 + len(tag_count) + sum(map(len, parts))  # with the correlation id
    return [_RESPONSE_HEADER.pack(size, request.correlation_id) + tag_count, *parts]
