"""Loads certificates as cert-manager writes them, from a volume as the kubelet updates it."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.base.tls.authority import KeyPair
from node.base.tls.directory import TlsDirectory
from node.server.observability.feature_metrics import tls_metrics
from tests.public_ca import project
from tests.tls_files import terminator

pytestmark = pytest.mark.exhaustive

new_ec_key = partial(ec.generate_private_key, ec.SECP256R1())
IS_CA = x509.BasicConstraints(ca=True, path_length=None)
IS_NODE = x509.SubjectAlternativeName([x509.UniformResourceIdentifier("urn:quorumq:node:1")])
# cert-manager's default encoding, "PKCS1", means another format for each algorithm.
KEYS = {
    "ECDSA": (new_ec_key, PrivateFormat.TraditionalOpenSSL),
    "RSA": (partial(rsa.generate_private_key, 65_537, 2_048), PrivateFormat.TraditionalOpenSSL),
    "Ed25519": (ed25519.Ed25519PrivateKey.generate, PrivateFormat.PKCS8),
}


def issue(name, key, extension, *, days, issuer=None):
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(minutes=1))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(extension, critical=True)
        .sign(issuer.key if issuer else key, SHA256())
    )
    return KeyPair(certificate, key)


@pytest.mark.parametrize("algorithm", KEYS)
async def test_a_chain_is_loaded_and_renewed_and_its_first_expiry_is_shown(tmp_path, algorithm):
    new_key, key_format = KEYS[algorithm]
    root = issue("root", new_ec_key(), IS_CA, days=3_650)
    intermediate = issue("intermediate", new_ec_key(), IS_CA, days=90, issuer=root)

    def write_secret():
        node = issue("quorumq-1", new_key(), IS_NODE, days=365, issuer=intermediate)
        files = {
            "ca.pem": root.certificate_pem,
            "node-1.pem": node.certificate_pem + intermediate.certificate_pem,
            "node-1.key": node.key.private_bytes(Encoding.PEM, key_format, NoEncryption()),
        }
        project(tmp_path, files)
        return node.certificate

    first = write_secret()
    tls = terminator(TlsDirectory(tmp_path), 1)
    assert tls.material.certificate == first
    renewed = write_secret()
    await tls.reload()
    assert tls.material.certificate == renewed
    expiries = {one.labels["certificate"]: one.value for one in next(tls_metrics(tls)).samples}
    assert expiries["ca"] == intermediate.certificate.not_valid_after_utc.timestamp()
