"""Relays HTTP/2 frames to a real node, and ends chosen calls as proxies and networks do."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from math import inf

import grpc
import hpack
from h2.errors import ErrorCodes
from hyperframe.frame import DataFrame, Frame, HeadersFrame, RstStreamFrame

CLOSED_CONNECTION = "a closed connection"

_PREFACE_BYTES, _FRAME_HEADER_BYTES = 24, 9
_PAGE = b"<html>\r\n<body>This is an error page.</body>\r\n</html>\r\n"
_USER_AGENTS = {
    "python": "grpc-python",
    "python_h2": "quorumq-python-h2",
    "go": "quorumq-go",
    "java": "grpc-java",
    "typescript": "grpc-node-js",
}

# A number is the HTTP status of an error page, and an error code resets the stream.
type Fault = int | grpc.StatusCode | ErrorCodes | str


@dataclass(frozen=True)
class _Call:
    language: str
    method: str


class FaultyProxy:
    """Tells the libraries apart by their user agents, so that all can use it at once."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.faults: dict[_Call, Fault] = {}
        self.body_limits: dict[_Call, int] = {}
        self.next_body_limits: dict[_Call, int] = {}
        self.connections: list[_Connection] = []

    def fail_next(self, language: str, method: str, fault: Fault) -> None:
        """Resets the open calls of the method, and answers the next one with the fault."""
        call = _Call(language, method)
        self.faults[call] = fault
        for connection in self.connections:
            for stream_id in [number for number, one in connection.calls.items() if one == call]:
                connection.end(stream_id, ErrorCodes.CANCEL)

    def limit_at_next_answer(self, language: str, method: str, body_bytes_max: int) -> None:
        """Replaces the method's next answer by a reset, and from then on enforces a body limit."""
        self.next_body_limits[_Call(language, method)] = body_bytes_max

    def has_faults_for(self, language: str) -> bool:
        return any(call.language == language for call in self.faults)


@asynccontextmanager
async def faulty_proxy(address: str, node: str):
    proxy = FaultyProxy(node)

    async def relay(client_reader, client_writer):
        node_reader, node_writer = await asyncio.open_connection(*node.split(":"))
        connection = _Connection(proxy, client_writer, node_writer)
        proxy.connections.append(connection)
        await asyncio.gather(connection.upload(client_reader), connection.download(node_reader))
        proxy.connections.remove(connection)

    async with await asyncio.start_server(relay, *address.split(":")) as server:
        try:
            yield proxy
        finally:
            server.abort_clients()


class _Connection:
    """Passes on all HEADERS, even of ended calls, so both ends keep the same compression state."""

    def __init__(self, proxy, client, node) -> None:
        self.calls: dict[int, _Call] = {}  # by stream id
        self._proxy = proxy
        self._client = client
        self._node = node
        self._decoder = hpack.Decoder()
        self._decoder.max_allowed_table_size = 1 << 20
        self._body_bytes: Counter[int] = Counter()  # by stream id

    async def upload(self, reader) -> None:
        with suppress(OSError, EOFError):
            self._node.write(await reader.readexactly(_PREFACE_BYTES))
            while True:
                frame, raw = await _read_frame(reader)
                if isinstance(frame, HeadersFrame):
                    self._begin(frame)
                elif isinstance(frame, DataFrame) and frame.stream_id in self.calls:
                    self._check_request(frame)
                elif isinstance(frame, RstStreamFrame):
                    self.calls.pop(frame.stream_id, None)
                self._node.write(raw)
        self._close()

    async def download(self, reader) -> None:
        with suppress(OSError, EOFError):
            while True:
                frame, raw = await _read_frame(reader)
                call = self.calls.get(frame.stream_id)
                if isinstance(frame, DataFrame) and call in self._proxy.next_body_limits:
                    self._proxy.body_limits[call] = self._proxy.next_body_limits.pop(call)
                    self.end(frame.stream_id, ErrorCodes.INTERNAL_ERROR)
                is_headers = isinstance(frame, HeadersFrame)
                if is_headers or not frame.stream_id or frame.stream_id in self.calls:
                    self._client.write(raw)
                if is_headers and "END_STREAM" in frame.flags:
                    self.calls.pop(frame.stream_id, None)
        self._close()

    def end(self, stream_id: int, fault: Fault) -> None:
        # gRPC for Python now and then misses the status of an error page that has a body.
        has_body = self.calls.pop(stream_id).language != "python"
        if fault == CLOSED_CONNECTION:
            self._close()
        else:
            self._node.write(RstStreamFrame(stream_id, ErrorCodes.CANCEL).serialize())
            self._client.writelines(
                frame.serialize() for frame in _answer(stream_id, fault, has_body)
            )

    def _begin(self, frame: HeadersFrame) -> None:
        headers = dict(self._decoder.decode(frame.data))
        (language,) = (one for one, agent in _USER_AGENTS.items() if agent in headers["user-agent"])
        self.calls[frame.stream_id] = _Call(language, headers[":path"].rpartition("/")[2])

    def _check_request(self, frame: DataFrame) -> None:
        call, is_first = self.calls[frame.stream_id], frame.stream_id not in self._body_bytes
        self._body_bytes[frame.stream_id] += len(frame.data)
        if is_first and call in self._proxy.faults:
            self.end(frame.stream_id, self._proxy.faults.pop(call))
        elif self._body_bytes[frame.stream_id] > self._proxy.body_limits.get(call, inf):
            self.end(frame.stream_id, 413)

    def _close(self) -> None:
        self._client.transport.abort()
        self._node.transport.abort()


async def _read_frame(reader) -> tuple[Frame, bytes]:
    header = await reader.readexactly(_FRAME_HEADER_BYTES)
    frame, size = Frame.parse_frame_header(memoryview(header))
    body = await reader.readexactly(size)
    frame.parse_body(memoryview(body))
    return frame, header + body


def _answer(stream_id: int, fault: Fault, has_body: bool) -> list[Frame]:
    if isinstance(fault, ErrorCodes):
        return [RstStreamFrame(stream_id, fault)]
    if isinstance(fault, Enum):
        status = {"content-type": "application/grpc", "grpc-status": str(fault.value[0])}
        return [_headers(stream_id, {":status": "200", **status}, "END_STREAM")]
    page = {":status": str(fault), "content-type": "text/html"}
    if not has_body:
        return [_headers(stream_id, page, "END_STREAM")]
    return [
        _headers(stream_id, page),
        DataFrame(stream_id, _PAGE, flags=["END_STREAM"]),
        RstStreamFrame(stream_id, ErrorCodes.NO_ERROR),  # as nginx does
    ]


def _headers(stream_id: int, headers: dict[str, str], *flags: str) -> HeadersFrame:
    block = hpack.Encoder().encode(hpack.NeverIndexedHeaderTuple(*item) for item in headers.items())
    return HeadersFrame(stream_id, block, flags=["END_HEADERS", *flags])
