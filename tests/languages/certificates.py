"""Makes certificates with unusual properties, and a TLS proxy that presents them."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from itertools import count

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

SIGNS_CERTIFICATES = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
IS_CA = x509.BasicConstraints(ca=True, path_length=None)

_numbers = count()


@dataclass
class Identity:
    certificate: x509.Certificate
    key: object

    @property
    def pem(self) -> str:
        return self.certificate.public_bytes(Encoding.PEM).decode()

    def key_pem(self, form=PrivateFormat.PKCS8, encryption=None) -> str:
        return self.key.private_bytes(Encoding.PEM, form, encryption or NoEncryption()).decode()


def issue(issuer, *extensions, name=None, key=None, days=(-1, 1)) -> Identity:
    """Returns a certificate with only these extensions. Without an issuer, it is self-signed."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = name or f"subject {next(_numbers)}"
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        *(datetime.now(UTC) + timedelta(days=day) for day in days),
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=extension is IS_CA)
    return Identity(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def authority(issuer=None, **options) -> Identity:
    return issue(issuer, IS_CA, SIGNS_CERTIFICATES, **options)


def names(*hosts: str, ip: str | None = None) -> x509.SubjectAlternativeName:
    addresses = [x509.IPAddress(ip_address(ip))] if ip else []
    return x509.SubjectAlternativeName([*map(x509.DNSName, hosts), *addresses])


@asynccontextmanager
async def tls_proxy(node: str, chain: list[Identity], folder, *, client_ca: Identity | None = None):
    """Yields a loopback address that presents the chain and leads to a node without TLS."""
    path = folder / f"chain-{next(_numbers)}.pem"
    path.write_text("".join(link.pem for link in chain) + chain[0].key_pem())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    context.set_alpn_protocols(["h2"])
    if client_ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=client_ca.pem)

    async def relay(client_reader, client_writer):
        node_reader, node_writer = await asyncio.open_connection(*node.split(":"))
        await asyncio.gather(_copy(client_reader, node_writer), _copy(node_reader, client_writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0, ssl=context) as server:
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.abort_clients()


async def _copy(reader, writer):
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.transport.abort()
