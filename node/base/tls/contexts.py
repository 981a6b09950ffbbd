"""Builds the contexts of the ssl module from certificates and keys."""

from __future__ import annotations

import base64
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from cluster.tls_stream import describe
from node.base.system_calls import private_file
from node.base.tls.certificates import TlsFileError

# HTTP/2 permits only these ciphers with TLS 1.2. The list does not affect TLS 1.3.
_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
_MISMATCH_REASONS = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
# `openssl x509 -addreject anyExtendedKeyUsage` appends these bytes to a certificate.
_REJECTED_FOR_ALL_USAGES = bytes.fromhex("3008a0060604551d2500")


@dataclass(frozen=True, slots=True)
class PairFiles:
    """Names the files of a certificate chain and of its key."""

    certificate: Path
    key: Path


def new_context(protocol: ssl._SSLMethod, pair: PairFiles) -> ssl.SSLContext:
    """Returns a context that presents `pair` and trusts no CA yet. Raises TlsFileError."""
    context = ssl.SSLContext(protocol)
    context.check_hostname = False  # Peers check the node id instead.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The CA may be an intermediate.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_CIPHERS)
    # A resumed session would skip the verification of the certificate.
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    _load_key(context, pair)
    return context


def trust(context: ssl.SSLContext, authorities: Sequence[x509.Certificate], path: Path) -> None:
    """Adds the CAs that were read from `path`. Raises TlsFileError."""
    encoded = b"".join(one.public_bytes(Encoding.DER) for one in authorities)
    try:
        context.load_verify_locations(cadata=encoded)
    except ssl.SSLError as error:
        raise TlsFileError(f"cannot use {path}: {describe(error)}") from None


def distrust(context: ssl.SSLContext, authorities: Sequence[x509.Certificate], path: Path) -> None:
    """Rejects every chain through one of these CAs, even if it ends at a trusted one.

    Raises TlsFileError.
    """
    try:
        with private_file() as (file, name):  # `cadata` would lose the rejections.
            file.write(b"".join(map(_rejection_of, authorities)))
            context.load_verify_locations(cafile=name)
    except OSError as error:
        raise TlsFileError(f"cannot use {path}: {error.strerror}") from None


def _rejection_of(authority: x509.Certificate) -> bytes:
    text = base64.encodebytes(authority.public_bytes(Encoding.DER) + _REJECTED_FOR_ALL_USAGES)
    return b"-----BEGIN TRUSTED CERTIFICATE-----\n%b-----END TRUSTED CERTIFICATE-----\n" % text


def _load_key(context: ssl.SSLContext, pair: PairFiles) -> None:
    certificate = pair.certificate
    key = pair.key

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
