"""The sending half of the transport: cluster.interfaces.Transport over frames (frames.py).

One connection per peer, the Raft stream, carries this node's envelopes. The peer's envelopes arrive
on a separate connection (peer_server.py). A stream that breaks or falls too far behind loses its
queued data. The receiver is notified by `peer_lost`, and by `peer_connected` once the next stream
is up. In between, `send` drops envelopes, because Raft resends more recent ones.

Each call borrows a connection from a pool. An abandoned call closes its connection, which cancels
it on the peer. Service streams share one further connection (multiplexer.py). Only the Raft stream
monitors the peer's liveness; when it breaks, all other connections to that peer are closed.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable

from google.protobuf.message import DecodeError

from cluster.addresses import address_of
from cluster.frames import Frames, connect
from cluster.identity import (
    ADMISSION_REFUSALS,
    GREET_METHOD,
    Identity,
    answer_of,
    is_from_empty_node,
)
from cluster.interfaces import CatchUpChunk, CatchUpRequest, Envelope, PeerError, Receiver
from cluster.lookups import Lookups
from cluster.multiplexer import Multiplexer
from cluster.peer_tls import PeerTls, PeerTlsError, check_node_id
from cluster.tasks import FailureReader, TaskGroup
from cluster.tls_stream import TlsFailed
from cluster.v1 import calls_pb2
from cluster.v1 import peer_pb2 as pb
from cluster.wire import decode_chunk, encode_catch_up_request, encode_envelope, encode_envelopes
from cluster.worker_address import certified_id, split_endpoint

logger = logging.getLogger(__name__)

# Per peer; it must exceed Raft's in-flight limit, or every burst would break the stream.
QUEUE_BYTES_MAX = 64 << 20
IDLE_CALL_CONNECTIONS_MAX = 4  # per peer
# Calls to many partitions overlap, and a new connection costs more than a call. Further
# connections therefore stay for this long.
SURPLUS_CALL_CONNECTIONS_MAX, SURPLUS_S = 124, 2.0
STREAM_CONNECT_TIMEOUT_S = 0.5  # then retry, since TCP would resend a lost SYN only after 1 s
CONNECT_TIMEOUT_S = 3.0
ACCEPT_TIMEOUT_S = 5.0
CHUNK_TIMEOUT_S = 30.0
CATCH_UP_QUEUE_BYTES_MAX = 4 << 20
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.02, 0.2
REFUSED_BACKOFF_S = 1.0
_PASSING_TROUBLES = ("UNREACHABLE", "CLOSED", "BUSY")  # These get the shorter backoff.
_SUSPENDED = "this node has withdrawn from the cluster"
# The interval between keepalives on a stream, and the silence after which it is closed.
SIGN_S, SILENCE_S = 0.5, 2.0


class TcpTransport:
    """Implements cluster.interfaces.Transport.

    `on_failure` is called when a task fails because of a bug, and `on_damage` when a corrupt frame
    closes a connection. Streams start once `identity.cluster_id` is known, but calls work earlier.
    `close` must run on the event loop that created the transport.
    """

    def __init__(
        self,
        receiver: Receiver,
        identity: Identity,
        randomness: random.Random,
        *,
        on_failure: FailureReader,
        on_damage: Callable[[], None] = lambda: None,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
        tls: PeerTls | None = None,
    ) -> None:
        self._tls = tls
        self.receiver = receiver
        self.identity = identity
        self.randomness = randomness
        self.queue_bytes_max = queue_bytes_max
        self._on_damage = on_damage
        self.tasks = TaskGroup("transport", on_failure=on_failure)
        self._lookups = Lookups(self.tasks)
        self._links: dict[int, _PeerLink] = {}
        self._is_suspended = False
        self.closed = False

    def set_peer(self, node_id: int, endpoint: str | None) -> None:
        """Sets a node's address. Changing it closes the old stream, as if it had broken."""
        link = self._links.get(node_id)
        if self.closed or (link is not None and link.endpoint == endpoint):
            return
        if link is not None:
            del self._links[node_id]
            link.stop()
        if endpoint is not None:
            self._links[node_id] = _PeerLink(self, node_id, endpoint)

    def send(self, node_id: int, envelope: Envelope) -> None:
        """Sends an envelope, or drops it if there is no stream to the node."""
        link = self._links.get(node_id)
        if link is None or (frames := link.frames) is None:
            return
        may_split = len(envelope.messages) > 1
        for parts in encode_envelopes(envelope) if may_split else [encode_envelope(envelope)]:
            if frames.is_backed_up and (
                frames.unsent_bytes + sum(map(len, parts)) > self.queue_bytes_max
            ):
                link.overflow(frames)
                return
            frames.send(*parts)

    def unsent_bytes(self, node_id: int) -> int:
        link = self._links.get(node_id)
        if link is None or link.frames is None or not link.frames.is_backed_up:
            return 0  # What is below the socket's high-water mark is too little to matter.
        return link.frames.unsent_bytes

    async def call(
        self, node_id: int, method: str, request: bytes, *, timeout_ms: int, endpoint: str = ""
    ) -> bytes:
        """Makes a unary call. Raises PeerError, immediately if the peer refuses connections."""
        link = None if endpoint else self._link(node_id)
        body = pb.CallRequest(method=method, body=request).SerializeToString()
        announced_cluster_id = self.identity.cluster_id
        frames = None if link is None else link.idle_call_connection(announced_cluster_id)
        answer = None
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                if link is None:
                    frames = await self.connect(endpoint, node_id, pb.PURPOSE_CALL)
                elif frames is None:
                    frames = await link.connect(pb.PURPOSE_CALL)
                frames.send(body)
                answer = await frames.receive()
        except TimeoutError:
            raise PeerError("TIMEOUT", f"node {node_id} did not answer {method}") from None
        except ConnectionError as error:
            raise PeerError("UNREACHABLE", f"node {node_id}: {error}") from None
        finally:
            if frames is not None and (
                answer is None or link is None or not link.keep(frames, announced_cluster_id)
            ):
                frames.abort()
        body = answer_of(answer)
        if method == GREET_METHOD and frames.tls is not None:
            check_node_id(frames.tls, _greeter_of(body))
        return body

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        """Streams a catch-up over a dedicated connection, reading only as fast as the caller.

        Raises PeerError, possibly in mid-stream. A caller that stops early must close the iterator
        (contextlib.aclosing).
        """
        frames = await self._link(node_id).connect(pb.PURPOSE_CATCH_UP)
        frames.queued_bytes_max = CATCH_UP_QUEUE_BYTES_MAX
        try:
            frames.send(encode_catch_up_request(request))
            while True:
                async with asyncio.timeout(CHUNK_TIMEOUT_S):
                    frame = await frames.receive()
                chunk = decode_chunk(answer_of(frame))
                yield chunk
                if chunk.done:
                    return
        except TimeoutError:
            raise PeerError("TIMEOUT", f"node {node_id} sends no more of the catch-up") from None
        except ConnectionError as error:
            raise PeerError("UNREACHABLE", f"node {node_id}: {error}") from error
        except ValueError as error:
            raise PeerError("CORRUPT", f"node {node_id}: {error}") from error
        finally:
            frames.abort()

    async def services(self, node_id: int) -> Multiplexer:
        """Returns the connection that all service streams to the node share. Raises PeerError."""
        return await self._link(node_id).services()

    def trouble(self, node_id: int) -> PeerError | None:
        """Returns why a known node has no stream, or None if it has one or none was attempted."""
        link = self._links.get(node_id)
        return link.trouble if link is not None and link.frames is None else None

    def set_suspended(self, is_suspended: bool) -> None:
        """Closes all connections and opens none, or lets them be opened again."""
        self._is_suspended = is_suspended
        if is_suspended:
            for link in self._links.values():
                link.abort_all()

    async def close(self) -> None:
        """Closes all streams, calls and connections. No callback follows. It is idempotent."""
        self.closed = True
        for link in self._links.values():
            link.stop()
        self._links.clear()
        await self.tasks.cancel_and_wait()

    async def connect(self, endpoint: str, node_id: int, purpose: pb.Purpose) -> Frames:
        """Connects and sends the Hello. Raises PeerError UNREACHABLE or WRONG_NODE."""
        if self._is_suspended:
            raise PeerError("UNREACHABLE", _SUSPENDED)
        is_stream = purpose == pb.PURPOSE_STREAM
        timeout_s = STREAM_CONNECT_TIMEOUT_S if is_stream else CONNECT_TIMEOUT_S
        address, worker = split_endpoint(endpoint)
        try:
            host, port = address_of(address)
        except ValueError as error:
            raise PeerError("UNREACHABLE", f"{endpoint!r} is no address: {error}") from None
        addresses = await self._lookups.addresses(host)
        frames = await connect(
            addresses,
            port,
            timeout_s=timeout_s,
            on_damage=self._on_damage,
            tls=self._tls,
            worker=worker,
        )
        try:
            check_node_id(frames.tls, certified_id(node_id, endpoint))
        except PeerError:
            frames.abort()
            raise
        if self.closed or self._is_suspended:
            frames.abort()
            raise PeerError("UNREACHABLE", "this node is closing" if self.closed else _SUSPENDED)
        if is_stream or purpose == pb.PURPOSE_CALL:
            frames.give_up_unread()
        frames.send(self.identity.hello(node_id, purpose))
        return frames

    def _link(self, node_id: int) -> _PeerLink:
        """Returns the link to a node. Raises PeerError if its address is unknown."""
        link = self._links.get(node_id)
        if link is None:
            raise PeerError("UNREACHABLE", f"nobody told where node {node_id} is")
        return link


def _cause_of(trouble: PeerError) -> str:
    has_several_causes = isinstance(trouble, PeerTlsError) or trouble.code == "WRONG_CLUSTER"
    return trouble.message if has_several_causes else trouble.code


def _greeter_of(greeting: bytes) -> int:
    """Returns the node id that a greeting claims, or 0. The caller dialed the peer by address."""
    try:
        member = calls_pb2.GreetResponse.FromString(greeting).member
    except DecodeError as error:
        raise PeerError("CORRUPT", f"no answer to {GREET_METHOD}: {error}") from error
    return certified_id(member.node_id, member.peer_endpoint)


class _PeerLink:
    """The connections to one peer: its Raft stream, its services and idle call connections.

    `frames` is the stream. It becomes None as soon as the stream breaks or falls too far behind,
    and the receiver is notified shortly afterwards.
    """

    def __init__(self, transport: TcpTransport, node_id: int, endpoint: str) -> None:
        self.node_id = node_id
        self.endpoint = endpoint
        self.frames: Frames | None = None
        self.trouble: PeerError | None = None  # why the latest attempt to open a stream failed
        self._transport = transport
        self._stopped = False
        self._connections: dict[Frames, None] = {}  # all connections to the peer
        self._idle: dict[Frames, str] = {}  # call connections, with the cluster id in their Hello
        self._surplus_timer: asyncio.TimerHandle | None = None
        self._services: Multiplexer | None = None
        self._connecting: asyncio.Task[Multiplexer | PeerError] | None = None
        self._task = transport.tasks.start(self._run(), name=f"link-{node_id}")

    def stop(self) -> None:
        self.frames = None
        self._stopped = True
        self._task.cancel()
        if self._surplus_timer is not None:
            self._surplus_timer.cancel()
        self.abort_all()

    async def connect(self, purpose: pb.Purpose) -> Frames:
        """Opens a connection that is closed together with the peer's others, and sends the Hello.
        Raises PeerError UNREACHABLE."""
        frames = await self._transport.connect(self.endpoint, self.node_id, purpose)
        if self._stopped or frames.lost:
            frames.abort()
            raise PeerError("UNREACHABLE", f"node {self.node_id} is not spoken to any more")
        self._connections[frames] = None
        frames.on_lost.append(lambda: self._forget(frames))
        return frames

    async def open(self, purpose: pb.Purpose) -> Frames:
        """Like `connect`, but also waits for the peer to accept. Raises PeerError."""
        frames = await self.connect(purpose)
        accepted = False
        try:
            async with asyncio.timeout(ACCEPT_TIMEOUT_S):
                answer_of(await frames.receive())
            accepted = True
        except TimeoutError:
            raise PeerError("UNREACHABLE", f"{self.endpoint} does not answer") from None
        except ConnectionError as error:
            # In TLS 1.3, the peer rejects a certificate after this end's handshake has finished.
            if isinstance(frames.why_lost, TlsFailed):
                raise PeerTlsError(self.endpoint, error) from None
            raise PeerError("UNREACHABLE", f"{self.endpoint}: {error}") from None
        finally:
            if not accepted:
                frames.abort()
        return frames

    def _forget(self, frames: Frames) -> None:
        self._connections.pop(frames, None)
        self._idle.pop(frames, None)

    def abort_all(self) -> None:
        for frames in list(self._connections):
            frames.abort()

    # --- call connections ------------------------------------------------------------------------

    def idle_call_connection(self, announced_cluster_id: str) -> Frames | None:
        """Returns an idle connection whose Hello named this cluster id, or None."""
        while self._idle:
            frames, cluster_id = self._idle.popitem()
            if not frames.lost and cluster_id == announced_cluster_id:
                return frames
            frames.abort()
        return None

    def keep(self, frames: Frames, announced_cluster_id: str) -> bool:
        """Pools a connection for the next call. Returns False if it was not kept."""
        surplus = len(self._idle) - IDLE_CALL_CONNECTIONS_MAX
        if self._stopped or frames.lost or surplus >= SURPLUS_CALL_CONNECTIONS_MAX:
            return False
        self._idle[frames] = announced_cluster_id
        if surplus >= 0 and self._surplus_timer is None:
            loop = asyncio.get_running_loop()
            self._surplus_timer = loop.call_later(SURPLUS_S, self._close_surplus)
        return True

    def _close_surplus(self) -> None:
        self._surplus_timer = None
        while len(self._idle) > IDLE_CALL_CONNECTIONS_MAX:
            self._idle.popitem()[0].abort()

    # --- the service connection ------------------------------------------------------------------

    async def services(self) -> Multiplexer:
        """Returns the service connection, opening it if necessary. Raises PeerError."""
        if self._services is not None and not self._services.frames.lost:
            return self._services
        if self._connecting is None:  # concurrent callers share one attempt
            try:
                self._connecting = self._transport.tasks.start(
                    self._connect_services(), name=f"services-{self.node_id}"
                )
            except RuntimeError as error:  # the transport is closing
                raise PeerError("UNREACHABLE", str(error)) from None
        connecting = self._connecting
        await asyncio.wait([connecting])  # if this caller is cancelled, the attempt continues
        if connecting.cancelled():
            raise PeerError("UNREACHABLE", f"node {self.node_id} is not spoken to any more")
        outcome = connecting.result()
        if isinstance(outcome, PeerError):
            raise PeerError(outcome.code, outcome.message)
        return outcome

    async def _connect_services(self) -> Multiplexer | PeerError:
        try:
            frames = await self.open(pb.PURPOSE_SERVICE)
        except PeerError as error:
            return error
        finally:
            self._connecting = None
        frames.give_up_unread()
        self._services = Multiplexer(frames)
        return self._services

    # --- the Raft stream -------------------------------------------------------------------------

    async def _run(self) -> None:
        await self._transport.identity.has_cluster.wait()
        pause_s = BACKOFF_S_MIN
        while True:
            trouble = await self._connect_stream()
            if trouble is None:
                pause_s = BACKOFF_S_MIN
            elif trouble.code in _PASSING_TROUBLES and not isinstance(trouble, PeerTlsError):
                pause_s = min(2 * pause_s, BACKOFF_S_MAX)
            else:
                pause_s = REFUSED_BACKOFF_S
            self._record_trouble(trouble)
            if trouble is not None and trouble.code in ADMISSION_REFUSALS:
                self._transport.receiver.refused(trouble)
            await asyncio.sleep(pause_s * self._transport.randomness.uniform(0.5, 1.0))

    async def _connect_stream(self) -> PeerError | None:
        """Opens a stream and runs it to its end. Returns the error if it could not be opened."""
        try:
            frames = await self.open(pb.PURPOSE_STREAM)
        except PeerError as error:
            return error
        try:
            await self._run_stream(frames)
        finally:
            frames.abort()
        return None

    async def _run_stream(self, frames: Frames) -> None:
        """Returns when the stream breaks. Notifies the receiver of its start and its end."""
        receiver = self._transport.receiver
        self.frames = frames
        try:
            receiver.peer_connected(self.node_id)
            await self._watch_liveness(frames)
        finally:
            self.frames = None
            self.abort_all()
            if not self._transport.closed:
                receiver.peer_lost(self.node_id)

    async def _watch_liveness(self, frames: Frames) -> None:
        """Sends keepalives until the connection ends, is refused or is silent for SILENCE_S.

        The peer is silent if it neither responds nor accepts queued data. Accepting data counts
        because a keepalive waits behind everything sent before it, which can take long on a slow
        network. The kernel of a hung process accepts only a little more, so a hang is still
        detected.
        """
        silent_s, delivered_bytes = 0.0, 0
        while silent_s < SILENCE_S and self.frames is frames:
            frames.send(b"")
            try:
                async with asyncio.timeout(SIGN_S):
                    while True:
                        answer_of(await frames.receive())
                        silent_s = 0.0
            except TimeoutError:
                waiting = frames.unsent_bytes + frames.unacknowledged_bytes()
                delivered_before, delivered_bytes = delivered_bytes, frames.wire_bytes - waiting
                is_draining = waiting > 0 and delivered_bytes > delivered_before
                silent_s = 0.0 if is_draining else silent_s + SIGN_S
            except ConnectionError, PeerError:
                return

    def overflow(self, frames: Frames) -> None:
        """Breaks the stream to a peer that reads too slowly, which makes Raft probe it instead of
        pipelining."""
        logger.warning(
            "node %d: %d bytes wait to be sent: the connection is closed",
            self.node_id,
            frames.unsent_bytes,
        )
        self.frames = None
        frames.abort()

    def _record_trouble(self, trouble: PeerError | None) -> None:
        """Records why there is no stream, and logs it only when the cause changes."""
        known, self.trouble = self.trouble, trouble
        if trouble is None or (known is not None and _cause_of(known) == _cause_of(trouble)):
            return
        if is_from_empty_node(trouble):
            logger.info("node %d at %s has not joined yet", self.node_id, self.endpoint)
        else:
            logger.warning(
                "no connection to node %d at %s: %s", self.node_id, self.endpoint, trouble
            )
