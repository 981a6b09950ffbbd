"""The receiving half of the transport, which serves connections from other nodes.

    identity = Identity(node_id=3, incarnation=..., boot_id=..., cluster_id="" until it is known)
    server = PeerServer(receiver, identity, on_failure=...)
    await server.listen("0.0.0.0:9500")
    ...
    await server.close()

proto/cluster/v1/peer.proto defines the frames, and cluster/wire.py decodes each payload once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, NoReturn

from google.protobuf.message import DecodeError

from cluster.addresses import address_of, host_of
from cluster.buffers import Buffer
from cluster.frames import FRAME_BYTES_MAX, QUEUED_BYTES_MAX, Frames, encode_frame
from cluster.identity import GOOD, Identity, decode_hello, refusal
from cluster.interfaces import CatchUpChunk, Peer, PeerError, Receiver
from cluster.multiplexer import Multiplexer, SharedStream
from cluster.peer_tls import PeerTls, check_node_id
from cluster.tasks import FailureReader, TaskGroup
from cluster.v1 import peer_pb2 as pb
from cluster.wire import decode_catch_up_request, decode_stream_request, encode_chunk
from cluster.worker_address import certified_id

logger = logging.getLogger(__name__)

# The limit on connections that have not identified themselves as members: those without a Hello,
# and nodes that are looking for a cluster (founding.py). Beyond it the oldest is closed. Members
# identify themselves promptly, so they can always connect.
PENDING_HANDSHAKES_MAX = 100
STRANGER_BYTES_MAX = 64 << 10  # for one frame, and for all queued frames
HELLO_TIMEOUT_S = 5.0
STRANGER_TIMEOUT_S = 15.0  # from the Hello; longer than any legitimate request takes
PART_S = 1.0  # for the peer to read the last response
_BACKLOG = 128
_TLS_REQUIRED = encode_frame(
    refusal(PeerError("TLS_REQUIRED", "the peer requires TLS; set tls_cert_file and tls_mode here"))
)

ServicesFunction = Callable[[SharedStream], Coroutine[Any, Any, None]]


class PeerServer:
    """Accepts peer connections and passes their requests to a Receiver.

    Each peer has at most one Raft stream. A new stream supersedes the old one, so that messages
    from before a restart or disconnect never arrive after later ones.

    `on_failure` is called when a connection's task fails because of a bug, and `on_damage` when a
    corrupt frame closes a connection.
    """

    def __init__(
        self,
        receiver: Receiver,
        identity: Identity,
        *,
        on_failure: FailureReader,
        on_damage: Callable[[], None] = lambda: None,
        services: ServicesFunction | None = None,
        tls: PeerTls | None = None,
    ) -> None:
        """`services` serves one service stream until it ends. Any exception from it is a bug."""
        self._receiver = receiver
        self._identity = identity
        self._on_failure = on_failure
        self._on_damage = on_damage
        self._tasks = TaskGroup("peer server", on_failure=on_failure)
        self._connections: dict[Frames, None] = {}
        # Oldest first, each with the timer that aborts it.
        self._pending_handshakes: dict[Frames, asyncio.TimerHandle] = {}
        # Catch-ups and services, by peer.
        self._dependent_connections: dict[int, dict[Frames, None]] = {}
        self._streams: dict[int, Frames] = {}  # Raft streams, by peer
        self._server: asyncio.Server | None = None
        self._services = services
        self._tls = tls
        self._closed = False

    async def listen(self, endpoint: str) -> int:
        """Starts listening and returns the port. Raises OSError if the address is unavailable."""
        host, port = address_of(endpoint)
        loop = asyncio.get_running_loop()
        new_connection = self._new_connection
        if host == "::":  # all interfaces; asyncio would exclude IPv4
            dual = socket.has_dualstack_ipv6()
            sock = socket.create_server(
                (host, port), family=socket.AF_INET6, dualstack_ipv6=dual, backlog=_BACKLOG
            )
            self._server = await loop.create_server(new_connection, sock=sock, backlog=_BACKLOG)
        else:
            self._server = await loop.create_server(new_connection, host, port, backlog=_BACKLOG)
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    def adopt(self, connection: socket.socket) -> None:
        """Serves a connection that another process has accepted."""
        if self._closed:
            connection.close()
        else:
            self._tasks.start(self._adopt(connection), name="adopt")

    async def _adopt(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.connect_accepted_socket(self._new_connection, connection)
        except OSError:  # The peer has already gone.
            connection.close()

    def _new_connection(self) -> asyncio.Protocol:
        frames = Frames(connected=self._connected, on_damage=self._on_damage)
        return frames if self._tls is None else self._tls.accept_peer(frames, _TLS_REQUIRED)

    async def close(self) -> None:
        """Stops listening and closes all connections. Everything received has been delivered. It is
        idempotent."""
        self._closed = True
        if self._server is not None:
            self._server.close()
        self.disconnect()
        await self._tasks.cancel_and_wait()

    def disconnect(self) -> None:
        """Closes all connections. The receiver decides whether new ones are admitted."""
        for frames in list(self._connections):
            frames.abort()

    def _connected(self, frames: Frames) -> None:
        if self._closed:
            frames.abort()
            return
        if len(self._pending_handshakes) >= PENDING_HANDSHAKES_MAX:
            oldest = next(iter(self._pending_handshakes))
            self._pending_handshakes.pop(oldest).cancel()
            oldest.abort()
        self._connections[frames] = None
        self._pending_handshakes[frames] = _abort_later(frames, HELLO_TIMEOUT_S)
        frames.frame_bytes_max = frames.queued_bytes_max = STRANGER_BYTES_MAX
        frames.sink = lambda frame: self._on_hello(frames, bytes(frame))
        frames.on_lost.append(lambda: self._lost(frames))

    def _lost(self, frames: Frames) -> None:
        self._connections.pop(frames, None)
        if (timer := self._pending_handshakes.pop(frames, None)) is not None:
            timer.cancel()

    def _on_hello(self, frames: Frames, frame: bytes) -> None:
        """Handles the first frame synchronously. The connection's task would be too late: a
        member's next frame may already be buffered, and may exceed the limit for unknown peers."""
        frames.sink = None
        if frames not in self._pending_handshakes:
            return  # evicted or timed out
        self._pending_handshakes.pop(frames).cancel()
        try:
            hello = decode_hello(frame)
            check_node_id(frames.tls, certified_id(hello.node_id, hello.endpoint))
        except (ValueError, PeerError) as error:
            if isinstance(error, PeerError):
                logger.warning("refused the peer at %s: %s", frames.peer_address(), error.message)
            refused = error if isinstance(error, PeerError) else PeerError("CORRUPT", str(error))
            self._pending_handshakes[frames] = _abort_later(frames, HELLO_TIMEOUT_S)
            self._start(frames, self._close_gracefully(frames, refused))
            return
        if self._identity.is_member(hello):
            frames.frame_bytes_max, frames.queued_bytes_max = FRAME_BYTES_MAX, QUEUED_BYTES_MAX
        else:
            self._pending_handshakes[frames] = _abort_later(frames, STRANGER_TIMEOUT_S)
            # On other connections, a rejected peer may still be writing.
            if hello.purpose == pb.PURPOSE_CALL:
                frames.queued_frames_max = 1  # the next call must wait for the response
        self._start(frames, self._serve(hello, frames))

    def _start(self, frames: Frames, work: Coroutine[Any, Any, None]) -> None:
        """Starts `work`, which is cancelled when the connection is lost."""
        task = self._tasks.start(work, name="connection")
        frames.on_lost.append(task.cancel)

    async def _serve(self, hello: pb.Hello, frames: Frames) -> None:
        """Serves one connection until it is lost or its request is complete."""
        refused: PeerError | None = None
        try:
            await self._dispatch(hello, frames)
        except PeerError as error:
            refused = error
        except ConnectionError:
            pass
        except ValueError as error:
            logger.error("a peer sent something that is not a message: %s", error)
            refused = PeerError("CORRUPT", str(error))
        except Exception as error:  # a bug in one request should not stop the node
            logger.exception("a peer's request failed")
            refused = PeerError("INTERNAL", repr(error))
        await self._close_gracefully(frames, refused)

    async def _close_gracefully(self, frames: Frames, refused: PeerError | None) -> None:
        if refused is not None:
            frames.send(refusal(refused))
        await frames.part(within_s=PART_S)

    async def _dispatch(self, hello: pb.Hello, frames: Frames) -> None:
        """Serves the connection's purpose. Raises PeerError, ValueError or ConnectionError."""
        match hello.purpose:
            case pb.PURPOSE_STREAM:
                frames.give_up_unread()
                await self._serve_raft_stream(await self._admit(hello, frames), frames)
            case pb.PURPOSE_CALL:
                frames.give_up_unread()
                await self._serve_calls(hello, frames)
            case pb.PURPOSE_CATCH_UP:
                with self._tied_to_stream(await self._admit(hello, frames), frames):
                    await self._serve_catch_up(frames)
            case pb.PURPOSE_SERVICE if self._services is not None:
                frames.give_up_unread()
                with self._tied_to_stream(await self._admit(hello, frames), frames):
                    await self._serve_services(self._services, frames)
            case _:
                raise PeerError("NOT_FOUND", f"purpose {hello.purpose} is not served here")

    async def _admit(self, hello: pb.Hello, frames: Frames, method: str = "") -> Peer:
        """Returns the peer that sent `hello`. Raises PeerError if it must not be served."""
        peer = self._identity.admit(hello, method=method)
        if self._identity.is_member(hello):
            await self._receiver.admit(peer, host_of(frames.peer_address()), method)
        return peer

    @contextlib.contextmanager
    def _tied_to_stream(self, peer: Peer, frames: Frames) -> Iterator[None]:
        """Closes the connection when the peer's Raft stream ends. The connection itself may stall
        for a long time, so it cannot show whether the peer is alive."""
        others = self._dependent_connections.setdefault(peer.node_id, {})
        others[frames] = None
        try:
            yield
        finally:
            others.pop(frames, None)

    def _stream_lost(self, node_id: int) -> None:
        for frames in list(self._dependent_connections.pop(node_id, ())):
            frames.abort()

    async def _serve_services(self, services: ServicesFunction, frames: Frames) -> NoReturn:
        def accept(stream: SharedStream) -> None:
            stream.on_end = self._tasks.start(services(stream), name="service").cancel

        frames.send(GOOD)
        Multiplexer(frames, accept=accept)
        while True:
            await frames.receive()  # yields no frames; it raises when the connection ends

    # --- streams ---------------------------------------------------------------------------------

    async def _serve_raft_stream(self, peer: Peer, frames: Frames) -> NoReturn:
        """Delivers a peer's envelopes until the connection ends or a newer stream supersedes it, in
        which case the peer is sent CLOSED."""
        if (older := self._streams.get(peer.node_id)) is not None:
            older.sink = None
            older.send(refusal(PeerError("CLOSED", "superseded by a newer stream")))
            older.close()
            self._stream_lost(peer.node_id)
        self._streams[peer.node_id] = frames
        receive = self._receiver.receive

        def take(frame: Buffer) -> None:
            if not frame:
                frames.send(GOOD)
                return
            try:
                envelopes = decode_stream_request(frame)
            except ValueError as error:
                logger.error(
                    "node %d sent something that is not a message: %s", peer.node_id, error
                )
                raise
            try:
                for envelope in envelopes:
                    receive(peer, envelope)
            except Exception as error:
                self._on_failure(f"stream of node {peer.node_id}", error)
                raise

        try:
            frames.send(GOOD)
            frames.sink = take
            while True:
                await frames.receive()  # yields no frames; it raises when the connection ends
        finally:
            if self._streams.get(peer.node_id) is frames:
                del self._streams[peer.node_id]
                self._stream_lost(peer.node_id)

    # --- calls -----------------------------------------------------------------------------------

    async def _serve_calls(self, hello: pb.Hello, frames: Frames) -> NoReturn:
        """Serves calls in sequence, yielding after each so that a caller cannot monopolize the
        event loop. Raises ValueError for a malformed call."""
        while True:
            try:
                call = pb.CallRequest.FromString(await frames.receive())
            except DecodeError as error:
                raise ValueError(f"no call: {error}") from error
            try:
                peer = await self._admit(hello, frames, call.method)
                body = await self._receiver.call(peer.node_id, call.method, call.body)
            except PeerError as error:
                frames.send(refusal(error))
            else:
                frames.send(GOOD, body)
            await frames.drained()
            await asyncio.sleep(0)

    # --- catch-ups -------------------------------------------------------------------------------

    async def _serve_catch_up(self, frames: Frames) -> None:
        """Streams one catch-up. Raises PeerError or ValueError."""
        wanted = decode_catch_up_request(await frames.receive())
        # The iterator holds an engine snapshot, so it must be closed if the peer disconnects.
        async with closing(self._receiver.catch_up(wanted)) as chunks:
            async for chunk in chunks:
                frames.send(GOOD, encode_chunk(chunk))
                await frames.drained()


def _abort_later(frames: Frames, delay_s: float) -> asyncio.TimerHandle:
    return asyncio.get_running_loop().call_later(delay_s, frames.abort)


@contextlib.asynccontextmanager
async def closing(
    chunks: AsyncIterator[CatchUpChunk],
) -> AsyncIterator[AsyncIterator[CatchUpChunk]]:
    """Closes `chunks` on exit if it is a generator. Other iterators have nothing to close."""
    try:
        yield chunks
    finally:
        if isinstance(chunks, AsyncGenerator):
            await chunks.aclose()
