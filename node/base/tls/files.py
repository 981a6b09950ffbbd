"""Decides which certificate and which CAs a node uses for what, from its settings."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from node.base.config import NodeConfig
from node.base.tls.authority import CA_LIFETIME, CertificateAuthority
from node.base.tls.certificates import hosts_of, node_id_of, read_certificates, read_file
from node.base.tls.contexts import PairFiles


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Names a node's TLS files. It has a node certificate, a public certificate, or both."""

    node: PairFiles | None
    authorities: Path | None  # This is set exactly if `node` is.
    public: PairFiles | None
    client_authorities: Path | None

    @classmethod
    def of(cls, config: NodeConfig, *, has_node_certificate: bool) -> Self:
        assert config.tls_cert_file
        assert config.tls_key_file
        first = PairFiles(config.tls_cert_file, config.tls_key_file)
        if not has_node_certificate:
            # Other brokers expect the issuer in their CA file, and that must admit nobody.
            return cls(None, None, first, config.tls_client_ca_file)
        if not (config.tls_node_cert_file and config.tls_node_key_file):
            return cls(first, config.tls_ca_file, None, config.tls_client_ca_file)
        node = PairFiles(config.tls_node_cert_file, config.tls_node_key_file)
        return cls(node, config.tls_ca_file, first, config.tls_client_ca_file)

    def read(self) -> dict[Path, bytes]:
        """Returns the contents of the files, following any links anew. Raises TlsFileError."""
        paths: list[Path | None] = []
        for pair in filter(None, (self.node, self.public)):
            paths += pair.certificate, pair.key
        paths += self.authorities, self.client_authorities
        return {path: read_file(path) for path in filter(None, paths)}


def temporary_identity(config: NodeConfig) -> bytes:
    """Returns a new node certificate with its CA and key, in PEM format, for a single node that
    has only a public certificate. Returns nothing for any other node. Raises TlsFileError.

    The node's workers identify each other with it. The CA's key is discarded, so the peer port
    admits nobody else.
    """
    if not _has_only_public_certificate(config):
        return b""
    authority = CertificateAuthority.create()
    issued = authority.issue_node(config.machine_id, (), CA_LIFETIME)
    return issued.certificate_pem + authority.certificate_pem + issued.key_pem


def _has_only_public_certificate(config: NodeConfig) -> bool:
    assert config.tls_cert_file
    if config.tls_node_cert_file or len(config.peers) > 1:
        return False
    if config.tls_ca_file is None:
        return True
    certificate = read_certificates(config.tls_cert_file)[0]
    return node_id_of(certificate) is None and bool(hosts_of(certificate))
