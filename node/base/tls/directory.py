"""Manages the directory in which `quorumq tls` keeps a CA and the certificates that it issued."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from node.base.durable_files import write_durably
from node.base.tls.authority import CA_LIFETIME, CERTIFICATE_LIFETIME, CertificateAuthority, KeyPair
from node.base.tls.certificates import (
    TlsFileError,
    hosts_of,
    is_issued_by,
    read_certificates,
    read_file,
)

LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_PUBLIC = 0o644
_PRIVATE = 0o600
_NODE_FILE = re.compile(r"node-([1-9][0-9]*)\.pem")
_CLIENT_FILE = re.compile(r"client-(.+)\.pem")


class TlsDirectory:
    """Reads and writes the files of one directory.

    Methods raise TlsFileError for a problem with a file, and ValueError for an invalid host or user
    name. Each file is written atomically, so running nodes may read from the directory.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca_file = path / "ca.pem"
        self.ca_key_file = path / "ca.key"
        self.previous_ca_key_file = path / "ca.previous.key"
        self.root_token_file = path / "root.token"

    def node_files(self, node_id: int) -> tuple[Path, Path]:
        """Returns the paths of a node's certificate and key."""
        return self.path / f"node-{node_id}.pem", self.path / f"node-{node_id}.key"

    def client_files(self, user: str) -> tuple[Path, Path]:
        """Returns the paths of a user's certificate and key."""
        if not user or "/" in user or not user.isprintable():
            raise ValueError(f"{user!r} is not a user name")
        return self.path / f"client-{user}.pem", self.path / f"client-{user}.key"

    def node_ids(self) -> list[int]:
        """Returns the ids of the nodes that have a certificate here."""
        return sorted(map(int, self._names(_NODE_FILE)))

    def users(self) -> list[str]:
        """Returns the users who have a certificate here."""
        return sorted(self._names(_CLIENT_FILE))

    def node_settings(self, node_id: int) -> dict[str, str]:
        """Returns the settings with which a node requires TLS and authentication."""
        certificate, key = self.node_files(node_id)
        return {
            "tls_cert_file": str(certificate),
            "tls_key_file": str(key),
            "tls_ca_file": str(self.ca_file),
            "auth_mode": "required",
            "auth_root_token_file": str(self.root_token_file),
        }

    def initialize(
        self, hosts: Mapping[int, Sequence[str]], lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> None:
        """Creates a CA, a root token and a certificate for each node id in `hosts`."""
        authority = CertificateAuthority.create(max(CA_LIFETIME, lifetime))
        issued = {i: authority.issue_node(i, names, lifetime) for i, names in hosts.items()}
        _check_absent(self.ca_file, self.ca_key_file, self.root_token_file)
        for node_id in issued:
            _check_absent(*self.node_files(node_id))
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise TlsFileError(f"cannot create {self.path}: {error.strerror}") from None
        _write_pair((self.ca_file, self.ca_key_file), authority)
        _write(self.root_token_file, f"{secrets.token_urlsafe(32)}\n".encode(), _PRIVATE)
        for node_id, pair in issued.items():
            _write_pair(self.node_files(node_id), pair)

    def authority(self) -> CertificateAuthority:
        """Returns the CA that signs: the certificate in ca.pem that belongs to ca.key."""
        certificates = read_certificates(self.ca_file)
        try:
            key = serialization.load_pem_private_key(read_file(self.ca_key_file), password=None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise TlsFileError(f"{self.ca_key_file} is not an unencrypted ECDSA key in PEM format")
        for certificate in certificates:
            if certificate.public_key() == key.public_key():
                return CertificateAuthority(certificate, key)
        raise TlsFileError(f"{self.ca_key_file} matches no certificate in {self.ca_file}")

    def issue_node(
        self, node_id: int, hosts: Sequence[str], lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> tuple[Path, Path]:
        """Issues the first certificate of a node, and returns the certificate and key paths."""
        files = self.node_files(node_id)
        _check_absent(*files)
        _write_pair(files, self.authority().issue_node(node_id, hosts, lifetime))
        return files

    def issue_client(
        self, user: str, lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> tuple[Path, Path]:
        """Issues the first certificate of a user, and returns the certificate and key paths."""
        files = self.client_files(user)
        _check_absent(*files)
        _write_pair(files, self.authority().issue_client(user, lifetime))
        return files

    def renew_node(
        self, node_id: int, hosts: Sequence[str] = (), lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> tuple[Path, Path]:
        """Replaces a node's certificate and key. Without `hosts`, it keeps the present ones."""
        files = self.node_files(node_id)
        present = hosts_of(read_certificates(files[0])[0])
        pair = self.authority().issue_node(node_id, hosts or present, lifetime)
        _write_pair(files, pair, replace=True)
        return files

    def renew_client(
        self, user: str, lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> tuple[Path, Path]:
        """Replaces a user's certificate and key."""
        files = self.client_files(user)
        read_certificates(files[0])  # A misspelled name must not create a certificate.
        _write_pair(files, self.authority().issue_client(user, lifetime), replace=True)
        return files

    def rotate_authority(self) -> None:
        """Adds a new CA to ca.pem, and signs with it from now on."""
        previous = self.authority()
        if len(read_certificates(self.ca_file)) > 1:
            raise TlsFileError(
                f"{self.ca_file} already contains several CAs; finish that rotation with"
                " `quorumq tls retire-ca`"
            )
        authority = CertificateAuthority.create()
        # In this order, ca.key matches a certificate in ca.pem after a crash at any point.
        _write(self.previous_ca_key_file, previous.key_pem, _PRIVATE, replace=True)
        bundle = authority.certificate_pem + previous.certificate_pem
        _write(self.ca_file, bundle, _PUBLIC, replace=True)
        _write(self.ca_key_file, authority.key_pem, _PRIVATE, replace=True)

    def retire_authorities(self) -> list[x509.Certificate]:
        """Removes all but the signing CA from ca.pem, and returns the removed certificates."""
        authority = self.authority()
        files = [*map(self.node_files, self.node_ids()), *map(self.client_files, self.users())]
        stale = [
            path.name
            for path, _ in files
            if not is_issued_by(read_certificates(path)[0], authority.certificate)
        ]
        if stale:
            raise TlsFileError(
                f"an old CA signed {', '.join(stale)}; run `quorumq tls renew --all` first, or"
                " delete the certificates that are no longer used"
            )
        retired = [ca for ca in read_certificates(self.ca_file) if ca != authority.certificate]
        _write(self.ca_file, authority.certificate_pem, _PUBLIC, replace=True)
        self.previous_ca_key_file.unlink(missing_ok=True)
        return retired

    def _names(self, pattern: re.Pattern[str]) -> list[str]:
        matches = (pattern.fullmatch(path.name) for path in self.path.glob("*.pem"))
        return [match[1] for match in matches if match]


def _check_absent(*paths: Path) -> None:
    for path in paths:
        if os.path.lexists(path):
            raise TlsFileError(f"{path} already exists; nothing was changed")


def _write_pair(files: tuple[Path, Path], pair: KeyPair, *, replace: bool = False) -> None:
    _write(files[1], pair.key_pem, _PRIVATE, replace=replace)
    _write(files[0], pair.certificate_pem, _PUBLIC, replace=replace)


def _write(path: Path, content: bytes, mode: int, *, replace: bool = False) -> None:
    try:
        write_durably(path, content, mode=mode, replace=replace)
    except OSError as error:
        raise TlsFileError(f"cannot write {path}: {error.strerror}") from None
