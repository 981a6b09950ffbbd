"""Creates a certificate authority, and issues node and client certificates from it.

Keys are ECDSA P-256. The certificates have the extensions that OpenSSL's strict mode requires,
which Python enables by default.
"""

from __future__ import annotations

import ipaddress
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Self
from urllib.parse import quote

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.peer_tls import MQTT_CLIENT_URI_PREFIX, NODE_URI_PREFIX

CA_LIFETIME = timedelta(days=3_650)
CERTIFICATE_LIFETIME = timedelta(days=365)
# A new certificate must also be valid on a machine whose clock is behind.
_BACKDATING = timedelta(hours=1)
_HOST_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
_COMMON_NAME_BYTES_MAX = 64


@dataclass(frozen=True, slots=True)
class KeyPair:
    """Holds a certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey = field(repr=False)

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )


class CertificateAuthority(KeyPair):
    """Signs certificates. None of them outlives the authority's own certificate."""

    @classmethod
    def create(cls, lifetime: timedelta = CA_LIFETIME) -> Self:
        """Returns a new self-signed authority."""
        key = ec.generate_private_key(ec.SECP256R1())
        # The suffix distinguishes the old and the new authority during a rotation.
        name = _name(f"quorumq CA {secrets.token_hex(4)}")
        certificate = (
            _builder(name, key, datetime.now(UTC) + lifetime, is_ca=True)
            .issuer_name(name)
            .sign(key, hashes.SHA256())
        )
        return cls(certificate, key)

    def issue_node(
        self, node_id: int, hosts: Sequence[str], lifetime: timedelta = CERTIFICATE_LIFETIME
    ) -> KeyPair:
        """Issues the certificate of a node that clients reach at `hosts`. Raises ValueError."""
        names = [
            x509.UniformResourceIdentifier(f"{NODE_URI_PREFIX}{node_id}"),
            *dict.fromkeys(map(_host_name, hosts)),
        ]
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._issue(f"quorumq node {node_id}", lifetime, usages, names)

    def issue_client(self, user: str, lifetime: timedelta = CERTIFICATE_LIFETIME) -> KeyPair:
        """Issues a certificate that authenticates as `user`. With `USER:CLIENT_ID`, its holder
        may use only that MQTT client id. Raises ValueError."""
        user, colon, client_id = user.partition(":")
        if colon and not client_id:
            raise ValueError("an MQTT client id must follow the colon")
        uri = x509.UniformResourceIdentifier(MQTT_CLIENT_URI_PREFIX + quote(client_id))
        names = [uri] if colon else []
        if not 0 < len(user.encode()) <= _COMMON_NAME_BYTES_MAX:
            raise ValueError(f"a certificate's user name has 1 to {_COMMON_NAME_BYTES_MAX} bytes")
        return self._issue(user, lifetime, [ExtendedKeyUsageOID.CLIENT_AUTH], names)

    def _issue(
        self,
        common_name: str,
        lifetime: timedelta,
        usages: Sequence[x509.ObjectIdentifier],
        names: Sequence[x509.GeneralName],
    ) -> KeyPair:
        now = datetime.now(UTC)
        ca_expiry = self.certificate.not_valid_after_utc
        if ca_expiry <= now:
            raise ValueError(f"the CA expired on {ca_expiry:%Y-%m-%d}")
        key = ec.generate_private_key(ec.SECP256R1())
        builder = (
            _builder(_name(common_name), key, min(now + lifetime, ca_expiry), is_ca=False)
            .issuer_name(self.certificate.subject)
            .add_extension(self._key_identifier(), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return KeyPair(builder.sign(self.key, hashes.SHA256()), key)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Repeats the CA's own identifier, which other tools, such as Helm, compute differently."""
        try:
            own = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, expiry: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(datetime.now(UTC), expiry) - _BACKDATING)
        .not_valid_after(expiry)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _host_name(host: str) -> x509.GeneralName:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        if not _HOST_NAME.fullmatch(host.lower()):
            raise ValueError(
                f"{host!r} is not a host name or an IP address; omit the scheme and the port"
            ) from None
        return x509.DNSName(host.lower())
    if address.is_unspecified:
        raise ValueError(f"{host} is not an address that clients can connect to")
    return x509.IPAddress(address)
