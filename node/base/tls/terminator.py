"""Applies a node's TLS settings to its connections, and reloads the files when they change."""

from __future__ import annotations

import asyncio
import functools
import logging
import ssl
import time

from cryptography import x509

from cluster.tls_stream import TlsFailed, TlsStream
from node.base.background.timing import every
from node.base.config import NodeConfig
from node.base.tls.certificates import TlsFileError, is_issued_by
from node.base.tls.material import TlsFiles, TlsMaterial

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 1.0
# Changed files must stay the same for this long, because a writer may be between two of them.
_SETTLE_S = 0.25
_LOG_INTERVAL_S = 10.0


class TlsTerminator:
    """Creates the TlsStream of each connection. Implements cluster.peer_tls.PeerTls.

    A reload affects new connections. Open ones continue unless their CA was removed.
    """

    def __init__(self, config: NodeConfig) -> None:
        """Raises TlsFileError."""
        assert config.tls_cert_file
        assert config.tls_key_file
        assert config.tls_ca_file
        self._files = TlsFiles(config.tls_cert_file, config.tls_key_file, config.tls_ca_file)
        self._node_id = config.machine_id
        self._accepts_plaintext = config.tls_mode != "required"
        self.dials_with_tls = config.tls_mode != "allowed"
        self.material = TlsMaterial(self._files, self._files.read(), self._node_id)
        self.reload_error = ""  # This is set while the files differ from what is in use.
        self.failures = 0
        self._streams: dict[TlsStream, bool] = {}  # whether it checks the other end's certificate
        self._logged_at: dict[tuple[str, str], float] = {}  # by port and cause

    @property
    def plaintext_connections(self) -> int:
        """Returns the number of accepted connections that `tls_mode=required` would refuse."""
        return sum(stream.is_ready and not stream.is_encrypted for stream in self._streams)

    def dial_peer(self, protocol: asyncio.Protocol) -> TlsStream:
        stream = TlsStream(protocol, self.material.peer_client, server_side=False)
        self._track(stream, verifies=True)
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
        self._track(stream, verifies=context.verify_mode != ssl.CERT_NONE)
        return stream

    def _track(self, stream: TlsStream, *, verifies: bool) -> None:
        stream.on_connected = lambda: self._streams.setdefault(stream, verifies)
        stream.on_lost = lambda: self._streams.pop(stream, None)

    def _report_failure(self, port: str, stream: TlsStream, error: TlsFailed) -> None:
        self.failures += 1
        # The causes are OpenSSL's fixed messages, which bounds this table.
        key = (port, str(error))
        now = time.monotonic()
        if now >= self._logged_at.get(key, now - _LOG_INTERVAL_S) + _LOG_INTERVAL_S:
            self._logged_at[key] = now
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
                self._use(
                    await asyncio.to_thread(TlsMaterial, self._files, contents, self._node_id)
                )
        except TlsFileError as error:
            if str(error) != self.reload_error:
                logger.error("the TLS files were not reloaded; the previous ones remain: %s", error)
            self.reload_error = str(error)
        else:
            self.reload_error = ""

    def _use(self, material: TlsMaterial) -> None:
        previous, self.material = self.material, material
        logger.info(
            "reloaded the TLS files: certificate %x expires at %s; trusted CAs: %d",
            material.certificate.serial_number,
            material.certificate.not_valid_after_utc,
            len(material.authorities),
        )
        if any(authority not in material.authorities for authority in previous.authorities):
            self._close_untrusted()

    def _close_untrusted(self) -> None:
        """Closes the connections that may rely on a removed CA.

        The ssl module cannot verify a chain again. A connection whose certificate came through an
        intermediate CA is therefore closed too, and is verified when it reconnects.
        """

        @functools.cache
        def is_trusted(der: bytes) -> bool:
            try:
                certificate = x509.load_der_x509_certificate(der)
            except (ValueError, x509.InvalidVersion):
                return False
            return any(is_issued_by(certificate, ca) for ca in self.material.authorities)

        for stream, verifies in list(self._streams.items()):
            der = stream.peer_certificate_der()
            if (verifies and not stream.is_ready) or (der is not None and not is_trusted(der)):
                stream.abort()
