"""Loads and validates a client's CA bundle, certificate and key."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NoReturn

from quorumq.secret_files import read_text
from quorumq.security_options import ConnectOptions
from quorumq.trusted_cas import system_cas, without_expired

_VALIDITY_ERRORS = {9: "is not valid yet", 10: "has expired"}  # OpenSSL's X509_V_ERR_CERT_*


@dataclass(frozen=True, slots=True)
class ClientTls:
    """Holds one version of the files, as PEM for gRPC and as a context for the ssl module."""

    ca: bytes = field(repr=False)
    certificate: bytes | None = field(repr=False)
    key: bytes | None = field(repr=False)
    context: ssl.SSLContext = field(compare=False)


class TlsLoader:
    """Reads the files, and parses them only if their contents have changed."""

    def __init__(self, options: ConnectOptions) -> None:
        self._options = options
        self._last: ClientTls | None = None
        self._last_ca = b""  # with its expired CAs

    def load(self) -> ClientTls:
        """Raises ValueError with the name of the file that cannot be used."""
        options, last = self._options, self._last
        ca_text = read_text("ca_file", options.ca_file) if options.ca_file else system_cas()
        ca = ca_text.encode("ascii", "ignore")
        certificate, key = (
            None if path is None else read_text(name, path).encode("ascii", "ignore")
            for name, path in (("cert_file", options.cert_file), ("key_file", options.key_file))
        )
        if last and (ca, certificate, key) == (self._last_ca, last.certificate, last.key):
            return last
        context = client_context()
        _trust(context, ca, f"ca_file {options.ca_file}" if options.ca_file else "the trust store")
        if certificate is not None:
            _trust(client_context(), certificate, f"cert_file {options.cert_file}")
            _load_certificate(context, options)
        self._last = ClientTls(without_expired(ca, context), certificate, key, context)
        self._last_ca = ca
        return self._last


def client_context(*, verify: bool = True) -> ssl.SSLContext:
    """Returns a context for HTTP/2 that trusts no CA yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2"])
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As in gRPC, an anchor need be no root.
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def validity_problem(options: ConnectOptions, material: ClientTls) -> str:
    """Returns "has expired" or "is not valid yet" if that is true of the client certificate.

    The ssl module cannot parse a certificate, so this presents it in a handshake in memory."""
    if options.key_file is None:
        return ""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), client_context(verify=False)
    server.verify_mode = ssl.CERT_REQUIRED
    server.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    upstream, downstream = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        _trust(server, material.certificate or b"", "cert_file")
        for context in (server, client):
            _load_certificate(context, options)
        ends = client.wrap_bio(downstream, upstream), server.wrap_bio(upstream, downstream, True)
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except (ssl.SSLError, ValueError) as error:
        return _VALIDITY_ERRORS.get(getattr(error, "verify_code", 0), "")
    return ""


def _trust(context: ssl.SSLContext, pem: bytes, source: str) -> None:
    try:
        context.load_verify_locations(cadata=pem.decode())
    except ssl.SSLError, ValueError:
        raise ValueError(f"{source} does not hold certificates in PEM format") from None


def _load_certificate(context: ssl.SSLContext, options: ConnectOptions) -> None:
    assert options.cert_file is not None
    assert options.key_file is not None
    key = f"key_file {os.fspath(options.key_file)}"

    def refuse_passphrase() -> NoReturn:
        # Without this callback, OpenSSL would prompt on the terminal.
        raise ValueError(f"{key} is encrypted; decrypt it with `openssl pkey`")

    try:
        context.load_cert_chain(options.cert_file, options.key_file, refuse_passphrase)
    except OSError:
        raise ValueError(
            f"{key} is not the PEM private key of cert_file {os.fspath(options.cert_file)}"
        ) from None
