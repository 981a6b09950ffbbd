"""Parses PEM certificates and reads their fields."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.peer_tls import node_id_in

_FILE_BYTES_MAX = 4 << 20
_PARSE_ERRORS = (
    ValueError,
    TypeError,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class TlsFileError(Exception):
    """Reports a certificate or key that cannot be read, used or written."""


def read_file(path: Path) -> bytes:
    """Returns the content of a certificate or key file. Raises TlsFileError."""
    try:
        with path.open("rb") as file:
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise TlsFileError(f"cannot read {path}: {error.strerror}") from None
    if len(content) > _FILE_BYTES_MAX:
        raise TlsFileError(f"{path} has more than {_FILE_BYTES_MAX} bytes")
    return content


def parse_certificates(content: bytes, path: Path) -> list[x509.Certificate]:
    """Returns the certificates of a PEM file, at least one. Raises TlsFileError."""
    begun = content.count(b"-----BEGIN CERTIFICATE-----")
    if not begun:
        raise TlsFileError(f"{path} contains no PEM certificate")
    try:
        certificates = x509.load_pem_x509_certificates(content)
        for certificate in certificates:
            _ = certificate.subject, certificate.extensions  # These are parsed on first use.
    except _PARSE_ERRORS:
        certificates = []
    # The parser skips a block without an end, which is what a half-written bundle looks like.
    last_line = content.rstrip().rpartition(b"\n")[2]
    is_cut = last_line.startswith(b"-") and not last_line.startswith(b"-----END ")
    if len(certificates) != begun or is_cut:
        raise TlsFileError(f"{path} contains an incomplete or damaged certificate")
    return certificates


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Returns the certificates of a PEM file, at least one. Raises TlsFileError."""
    return parse_certificates(read_file(path), path)


def node_id_of(certificate: x509.Certificate) -> int | None:
    """Returns the id that a node certificate names, and None for any other certificate."""
    names = _alternative_names(certificate)
    return node_id_in(n.value for n in names if isinstance(n, x509.UniformResourceIdentifier))


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Returns the host names and IP addresses for which the certificate is valid."""
    names = _alternative_names(certificate)
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def host_names_of(certificate: x509.Certificate) -> list[str]:
    """Returns the host names for which the certificate is valid, without IP addresses."""
    names = _alternative_names(certificate)
    return [name.value for name in names if isinstance(name, x509.DNSName)]


def is_among(host: str, certified_hosts: Iterable[str]) -> bool:
    """Returns whether the host matches one of a certificate's names, which may be wildcards."""
    host = host.lower()
    wildcard = f"*.{host.partition('.')[2]}"
    return any(name.lower() in (host, wildcard) for name in certified_hosts)


def is_for_servers(certificate: x509.Certificate) -> bool:
    """Returns whether the certificate's extended key usage, if it has any, allows a server."""
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return True
    return ExtendedKeyUsageOID.SERVER_AUTH in usages


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Returns whether `issuer` itself signed the certificate."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _alternative_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return list(extension.value)
