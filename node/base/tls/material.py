"""Validates a node's certificate, key and CAs, and builds the TLS contexts of its ports."""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

from cryptography.hazmat.primitives.serialization import Encoding

from cluster.peer_tls import NODE_URI_PREFIX
from cluster.tls_stream import describe
from node.base.tls.certificates import TlsFileError, node_id_of, parse_certificates, read_file

# HTTP/2 permits only these ciphers with TLS 1.2. The list does not affect TLS 1.3.
_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
_MISMATCH_REASONS = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


@dataclass(frozen=True, slots=True)
class TlsFileContents:
    """Holds the bytes of a node's TLS files at one moment."""

    certificate: bytes
    key: bytes = field(repr=False)
    authorities: bytes


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Names a node's TLS files."""

    certificate: Path
    key: Path
    authorities: Path

    def read(self) -> TlsFileContents:
        """Raises TlsFileError."""
        return TlsFileContents(*map(read_file, (self.certificate, self.key, self.authorities)))


class TlsMaterial:
    """Holds one validated version of the files, and the contexts that were built from it."""

    def __init__(self, files: TlsFiles, contents: TlsFileContents, node_id: int) -> None:
        """Raises TlsFileError unless peers with the same CAs would accept this node. Blocks."""
        self._files = files
        self.contents = contents
        chain = parse_certificates(contents.certificate, files.certificate)
        self.certificate = chain[0]
        self.intermediates = chain[1:]
        self.authorities = parse_certificates(contents.authorities, files.authorities)
        self._check_certificate(node_id)
        self.peer_client = self._context(ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED)
        self.peer_server = self._context(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_REQUIRED)
        for context in (self.peer_client, self.peer_server):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        self.grpc_server = self._context(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_OPTIONAL)
        self.grpc_server.set_alpn_protocols(["h2"])
        self.http_server = self._context(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_NONE)
        self.http_server.set_alpn_protocols(["http/1.1"])
        self.api_server = self._context(ssl.PROTOCOL_TLS_SERVER, ssl.CERT_OPTIONAL)
        self.api_server.set_alpn_protocols(["http/1.1"])
        # The ssl module loads keys only from paths, so it may have seen other bytes than these.
        if files.read() != contents:
            raise TlsFileError(f"{files.certificate} or its key changed while it was loaded")
        self._check_handshake()

    def _check_certificate(self, node_id: int) -> None:
        path = self._files.certificate
        certificate = self.certificate
        now = datetime.now(UTC)
        named = node_id_of(certificate)
        if named is None:
            raise TlsFileError(
                f"{path} is not a node certificate: it needs the URI subject alternative name"
                f" {NODE_URI_PREFIX}{node_id}"
            )
        if named != node_id:
            raise TlsFileError(f"{path} is the certificate of node {named}, not of node {node_id}")
        if now > certificate.not_valid_after_utc:
            raise TlsFileError(f"{path} expired at {certificate.not_valid_after_utc}")
        if now < certificate.not_valid_before_utc:
            raise TlsFileError(f"{path} is not valid before {certificate.not_valid_before_utc}")

    def _context(self, protocol: ssl._SSLMethod, verify_mode: ssl.VerifyMode) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.check_hostname = False  # Peers check the node id instead.
        context.verify_mode = verify_mode
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The CA may be an intermediate.
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(_CIPHERS)
        # A resumed session would skip the verification of the certificate.
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0
        authorities = b"".join(one.public_bytes(Encoding.DER) for one in self.authorities)
        try:
            context.load_verify_locations(cadata=authorities)
        except ssl.SSLError as error:
            raise TlsFileError(f"cannot use {self._files.authorities}: {describe(error)}") from None
        self._load_key(context)
        return context

    def _load_key(self, context: ssl.SSLContext) -> None:
        certificate = self._files.certificate
        key = self._files.key

        def refuse_password() -> NoReturn:
            raise TlsFileError(f"{key} is encrypted; decrypt it with `openssl pkey`")

        try:
            context.load_cert_chain(certificate, key, password=refuse_password)
        except ssl.SSLError as error:
            if error.reason in _MISMATCH_REASONS:
                raise TlsFileError(f"{key} is not the key of {certificate}") from None
            cause = describe(error) if error.reason else "the key is not a complete PEM private key"
            raise TlsFileError(f"cannot use {certificate} with {key}: {cause}") from None
        except OSError as error:
            raise TlsFileError(f"cannot read {certificate} or {key}: {error.strerror}") from None

    def _check_handshake(self) -> None:
        """Connects the node to itself in memory, which verifies the chain in both roles."""
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        client = self.peer_client.wrap_bio(to_client, to_server)
        server = self.peer_server.wrap_bio(to_server, to_client, server_side=True)
        try:
            for end in (client, server) * 3:
                with contextlib.suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        except ssl.SSLError as error:
            cause = getattr(error, "verify_message", None) or describe(error)
            if "purpose" in cause:
                cause += "; it needs the extended key usages serverAuth and clientAuth"
            elif "expired" in cause:
                cause = "a CA certificate has expired"
            raise TlsFileError(
                f"{self._files.certificate} cannot be verified with the CAs in"
                f" {self._files.authorities}: {cause}"
            ) from None
