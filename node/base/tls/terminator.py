"""Applies a node's TLS settings to its connections, and reloads the files when they change."""

from __future__ import annotations

import asyncio
import functools
import logging
import ssl
from collections import defaultdict
from collections.abc import Sequence
from enum import Enum, auto
from pathlib import Path

from cryptography import x509

from cluster.tls_stream import TlsFailed, TlsStream
from node.base.background.timing import every
from node.base.config import NodeConfig
from node.base.log_throttle import LogThrottle
from node.base.tls.certificates import TlsFileError, is_issued_by
from node.base.tls.files import TlsFiles, temporary_identity
from node.base.tls.material import TlsMaterial

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 1.0
# Changed files must stay the same for this long, because a writer may be between two of them.
_SETTLE_S = 0.25


class _Verifies(Enum):
    """Tells which CAs a connection checks the other end's certificate against."""

    NOBODY = auto()
    PEERS = auto()
    CLIENTS = auto()


class TlsTerminator:
    """Creates the TlsStream of each connection. Implements cluster.peer_tls.PeerTls.

    A reload affects new connections. Open ones continue unless their CA was removed.
    """

    def __init__(self, config: NodeConfig, temporary: bytes | None = None) -> None:
        """`temporary` is the `temporary_identity` of a worker's supervisor. Raises TlsFileError."""
        self.temporary_identity = temporary_identity(config) if temporary is None else temporary
        self._files = TlsFiles.of(config, has_node_certificate=not self.temporary_identity)
        self._node_id = config.machine_id
        self._accepts_plaintext = config.tls_mode != "required"
        self.dials_with_tls = config.tls_mode != "allowed"
        self.material = self._load(self._files.read())
        self.reload_error = ""  # This is set while the files differ from what is in use.
        self.failures = 0
        self._streams: dict[TlsStream, _Verifies] = {}
        # by port and cause
        self._failure_logs: dict[tuple[str, str], LogThrottle] = defaultdict(LogThrottle)

    def _load(self, contents: dict[Path, bytes]) -> TlsMaterial:
        return TlsMaterial(self._files, contents, self._node_id, self.temporary_identity)

    @property
    def plaintext_connections(self) -> int:
        """Returns the number of accepted connections that `tls_mode=required` would refuse."""
        return sum(stream.is_ready and not stream.is_encrypted for stream in self._streams)

    def dial_peer(self, protocol: asyncio.Protocol) -> TlsStream:
        stream = TlsStream(protocol, self.material.peer_client, server_side=False)
        self._track(stream, _Verifies.PEERS)
        return stream

    def accept_peer(self, protocol: asyncio.Protocol, plaintext_refusal: bytes) -> TlsStream:
        return self._accept("peer", self.material.peer_server, protocol, plaintext_refusal)

    def accept_client(self, protocol: asyncio.Protocol) -> TlsStream:
        # A plaintext client gets no explanation: after a GOAWAY frame, gRPC would retry forever.
        return self._accept("client", self.material.grpc_server, protocol, b"")

    def accept_http(self, protocol: asyncio.Protocol, plaintext_refusal: bytes) -> TlsStream:
        return self._accept("HTTP", self.material.http_server, protocol, plaintext_refusal)

    def accept_api(
        self, protocol: asyncio.Protocol, plaintext_refusal: bytes, *, port: str = "HTTP API"
    ) -> TlsStream:
        """Unlike the monitoring port, an API port asks for a client certificate."""
        return self._accept(port, self.material.api_server, protocol, plaintext_refusal)

    def _accept(
        self, port: str, context: ssl.SSLContext, protocol: asyncio.Protocol, refusal: bytes
    ) -> TlsStream:
        stream = TlsStream(
            protocol,
            context,
            server_side=True,
            plaintext_refusal=None if self._accepts_plaintext else refusal,
        )
        stream.on_failure = functools.partial(self._report_failure, port, stream)
        if context is self.material.peer_server:
            self._track(stream, _Verifies.PEERS)
        elif context.verify_mode == ssl.CERT_NONE:
            self._track(stream, _Verifies.NOBODY)
        else:
            self._track(stream, _Verifies.CLIENTS)
        return stream

    def _track(self, stream: TlsStream, verifies: _Verifies) -> None:
        stream.on_connected = lambda: self._streams.setdefault(stream, verifies)
        stream.on_lost = lambda: self._streams.pop(stream, None)

    def _report_failure(self, port: str, stream: TlsStream, error: TlsFailed) -> None:
        self.failures += 1
        # The causes are OpenSSL's fixed messages, which bounds this table.
        if self._failure_logs[port, str(error)].allows_line():
            host = (stream.get_extra_info("peername") or ("an unknown host",))[0]
            logger.warning("TLS with %s on the %s port failed: %s", host, port, error)

    async def watch_files(self) -> None:
        """Reloads the files whenever they change, until it is cancelled."""
        async for _ in every(_POLL_INTERVAL_S):
            await self.reload()

    async def reload(self) -> None:
        """Switches to the present files if they are valid, and otherwise logs the reason once."""
        try:
            contents = await asyncio.to_thread(self._files.read)
            if contents != self.material.contents:
                await asyncio.sleep(_SETTLE_S)
                if contents != await asyncio.to_thread(self._files.read):
                    return
                self._use(await asyncio.to_thread(self._load, contents))
        except TlsFileError as error:
            if str(error) != self.reload_error:
                logger.error("the TLS files were not reloaded; the previous ones remain: %s", error)
            self.reload_error = str(error)
        else:
            self.reload_error = ""

    def _use(self, material: TlsMaterial) -> None:
        previous, self.material = self.material, material
        expiries = "; ".join(
            f"{kind} certificate {one.serial_number:x} expires at {one.not_valid_after_utc}"
            for kind, one in material.certificates.items()
        )
        trusted = len(material.trusted_authorities)
        logger.info("reloaded the TLS files: %s; trusted CAs: %d", expiries, trusted)
        for kind, before, after in (
            (_Verifies.PEERS, previous.authorities, material.authorities),
            (_Verifies.CLIENTS, previous.client_authorities, material.client_authorities),
        ):
            if any(authority not in after for authority in before):
                self._close_untrusted(kind, after)

    def _close_untrusted(self, kind: _Verifies, authorities: Sequence[x509.Certificate]) -> None:
        """Closes the connections of one kind that may rely on a removed CA.

        The ssl module cannot verify a chain again. A connection whose certificate came through an
        intermediate CA is therefore closed too, and is verified when it reconnects.
        """

        @functools.cache
        def is_trusted(der: bytes) -> bool:
            try:
                certificate = x509.load_der_x509_certificate(der)
            except ValueError, x509.InvalidVersion:
                return False
            return any(is_issued_by(certificate, ca) for ca in authorities)

        for stream, verifies in list(self._streams.items()):
            if verifies is not kind:
                continue
            der = stream.peer_certificate_der()
            if not stream.is_ready or (der is not None and not is_trusted(der)):
                stream.abort()
