"""Stands in for a public or corporate CA, and for the files of certbot and of the kubelet."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import mkdtemp

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.base.tls.authority import KeyPair

SERVER = (ExtendedKeyUsageOID.SERVER_AUTH,)
CLIENT = (ExtendedKeyUsageOID.CLIENT_AUTH,)


def _certify(name, issuer, *extensions, key=None, days=3_650):
    key = key or ec.generate_private_key(ec.SECP256R1())
    signer = issuer.key if issuer else key
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - timedelta(days=2),
        now + timedelta(days=days),
    )
    for extension in (
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        *extensions,
    ):
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
    return KeyPair(builder.sign(signer, SHA256()), key)


class StandInCa:
    """A root CA, or an intermediate below `parent`. `file` holds its certificate."""

    def __init__(self, folder, name, parent=None):
        self.folder = folder
        signs = x509.KeyUsage(*[False] * 5, True, True, False, False)
        self.pair = _certify(name, parent and parent.pair, x509.BasicConstraints(True, None), signs)
        self.chain_pem = self.pair.certificate_pem + parent.chain_pem if parent else b""
        self.file = folder / f"{name}.pem"
        self.file.write_bytes(self.pair.certificate_pem)

    def intermediate(self, name):
        return StandInCa(self.folder, name, self)

    def issue(self, *hosts, name="mq", usages=SERVER, node_id=0, key=None, days=90):
        """Returns the paths of a full chain and of its key."""
        names = [x509.DNSName(host) for host in hosts]
        if node_id:
            names.append(x509.UniformResourceIdentifier(f"urn:quorumq:node:{node_id}"))
        extensions = [x509.ExtendedKeyUsage(usages)]
        if names:
            extensions.append(x509.SubjectAlternativeName(names))
        issued = _certify(name, self.pair, *extensions, key=key, days=days)
        archive = Path(mkdtemp(dir=self.folder))
        (archive / "fullchain.pem").write_bytes(issued.certificate_pem + self.chain_pem)
        (archive / "privkey.pem").write_bytes(issued.key_pem)
        return archive / "fullchain.pem", archive / "privkey.pem"

    def issue_node(self, node_id, *hosts, name="node"):
        return self.issue(*hosts, name=name, usages=SERVER + CLIENT, node_id=node_id)


def install(live, *files):
    """Points the links in `live` at these files, one at a time, and returns their settings."""
    live.mkdir(exist_ok=True)
    for file in files:
        (live / file.name).unlink(missing_ok=True)
        (live / file.name).symlink_to(file)
    return {"tls_cert_file": live / "fullchain.pem", "tls_key_file": live / "privkey.pem"}


def project(volume, files):
    """Replaces all files at once, by renaming the link `..data` through which they are reached."""
    version = Path(mkdtemp(prefix="..", dir=volume))
    for name, content in files.items():
        (version / name).write_bytes(content)
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")
    (volume / "..data_tmp").symlink_to(version.name)
    (volume / "..data_tmp").rename(volume / "..data")
