"""All libraries and both of Python's transports accept and reject the same certificates."""

from contextlib import AsyncExitStack
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from clients.conformance.driver import LibraryError, running_adapter
from tests.languages.certificates import IS_CA, authority, issue, names, tls_proxy
from tests.languages.steps import Library, in_parallel

ACCEPTED = "accepted"
MISMATCH = "TLS_MISMATCH"
BAD_FILE = "Argument"
HOST = "node.mq.test"
NAMES = names(HOST, ip="127.0.0.1")
ROOT, OTHER_ROOT = authority(), authority()
INTERMEDIATE = authority(ROOT)
LEAF, DEEP_LEAF = issue(ROOT, NAMES), issue(INTERMEDIATE, NAMES)
PRIME256V1 = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"


@dataclass
class Case:
    """What the server presents, and the client's options, with texts in place of files."""

    outcome: str
    chain: tuple = (LEAF,)
    ca: str | None = ROOT.pem
    server_name: str | None = HOST
    cert: str | None = None
    key: str | None = None
    # These accept the certificate nevertheless, and their TLS libraries have no option for that.
    lenient: tuple = ()


def signed_by(ca, outcome, **options):
    return Case(outcome, (issue(ca, NAMES),), ca.pem, **options)


def named(outcome, *extensions, server_name=HOST, lenient=(), **options):
    return Case(
        outcome, (issue(ROOT, *extensions, **options),), server_name=server_name, lenient=lenient
    )


def anchors():
    self_signed, not_a_ca = issue(None, NAMES), issue(ROOT, x509.BasicConstraints(False, None))
    expired = authority(days=(-2, -1), name="renewed")
    renewed = authority(key=expired.key, name="renewed")
    return {
        "a root": Case(ACCEPTED),
        "another root": Case(MISMATCH, ca=OTHER_ROOT.pem),
        "a chain": Case(ACCEPTED, (DEEP_LEAF, INTERMEDIATE)),
        "a chain with its root": Case(ACCEPTED, (DEEP_LEAF, INTERMEDIATE, ROOT)),
        "a chain out of order": Case(ACCEPTED, (DEEP_LEAF, ROOT, INTERMEDIATE)),
        "a missing intermediate": Case(MISMATCH, (DEEP_LEAF,)),
        "an intermediate in the file": Case(ACCEPTED, (DEEP_LEAF,), INTERMEDIATE.pem + ROOT.pem),
        "only an intermediate": Case(ACCEPTED, (DEEP_LEAF, INTERMEDIATE), INTERMEDIATE.pem),
        "only the leaf": Case(ACCEPTED, ca=LEAF.pem),
        "a self-signed leaf": Case(ACCEPTED, (self_signed,), self_signed.pem),
        "a CA without key usage": signed_by(issue(None, IS_CA), ACCEPTED),
        "a root that is no CA": signed_by(
            issue(None, x509.BasicConstraints(False, None)), MISMATCH, lenient=["python"]
        ),
        "an issuer that is no CA": Case(MISMATCH, (issue(not_a_ca, NAMES), not_a_ca)),
        "an expired root": signed_by(expired, MISMATCH),
        "an expired root and its renewal": Case(
            ACCEPTED, (issue(expired, NAMES),), expired.pem + renewed.pem
        ),
    }


def leaves():
    for_clients = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    constraints = x509.NameConstraints([x509.DNSName("elsewhere.test")], None)
    limited = issue(ROOT, IS_CA, constraints)
    return {
        "an expired leaf": named(MISMATCH, NAMES, days=(-2, -1)),
        "a leaf for clients": named(MISMATCH, NAMES, for_clients),
        "another name": named(MISMATCH, names("other.mq.test")),
        "a name in upper case": named(ACCEPTED, names(HOST.upper())),
        "a wildcard": named(ACCEPTED, names("*.mq.test")),
        "a wildcard for two labels": named(MISMATCH, names("*.mq.test"), server_name=f"a.{HOST}"),
        "a partial wildcard": named(MISMATCH, names("no*.mq.test")),
        "a name only in the CN": named(ACCEPTED, name=HOST),
        "a CN beside another name": named(MISMATCH, names("other.mq.test"), name=HOST),
        "a CN beside an address": named(ACCEPTED, names(ip="127.0.0.1"), name=HOST),
        "a CN that its CA may not sign": Case(MISMATCH, (issue(limited, name=HOST), limited)),
        "an address": Case(ACCEPTED, server_name=None),
        "an address as the server name": Case(ACCEPTED, server_name="127.0.0.1"),
        "an IPv6 address as the server name": named(ACCEPTED, names(ip="::1"), server_name="::1"),
        "an address only in the CN": named(MISMATCH, name="127.0.0.1", server_name=None),
        "an address as a DNS name": named(
            MISMATCH, names("127.0.0.1"), server_name=None, lenient=["python"]
        ),
    }


def files():
    client = issue(ROOT)
    with_rsa, deep = issue(ROOT, key=rsa.generate_private_key(65537, 2048)), issue(INTERMEDIATE)
    traditional = PrivateFormat.TraditionalOpenSSL
    both = client.key_pem() + client.pem
    encrypted = client.key_pem(encryption=BestAvailableEncryption(b"passphrase"))
    return {
        "comments": Case(ACCEPTED, ca=f"# Zürich\n{OTHER_ROOT.pem}\nsubject=x\n{ROOT.pem}end\n"),
        "CRLF": Case(ACCEPTED, ca=(OTHER_ROOT.pem + ROOT.pem).replace("\n", "\r\n")),
        "a byte order mark": Case(ACCEPTED, ca=f"\ufeff{ROOT.pem}"),
        "no final newline": Case(ACCEPTED, ca=ROOT.pem.strip()),
        "a repeated CA": Case(ACCEPTED, ca=ROOT.pem * 2),
        "a key among the CAs": Case(ACCEPTED, ca=client.key_pem() + ROOT.pem),
        "a PKCS #8 key": Case(ACCEPTED, cert=client.pem, key=client.key_pem()),
        "a PKCS #1 key": Case(ACCEPTED, cert=with_rsa.pem, key=with_rsa.key_pem(traditional)),
        "a SEC 1 key": Case(
            ACCEPTED, cert=client.pem, key=PRIME256V1 + client.key_pem(traditional)
        ),
        "a key with its certificate": Case(ACCEPTED, cert=both, key=both),
        "a client's files from Windows": Case(
            ACCEPTED,
            cert="\ufeff" + client.pem.replace("\n", "\r\n"),
            key="\ufeff" + client.key_pem().replace("\n", "\r\n"),
        ),
        "a client's chain": Case(ACCEPTED, cert=deep.pem + INTERMEDIATE.pem, key=deep.key_pem()),
        "an encrypted key": Case(BAD_FILE, cert=client.pem, key=encrypted),
        "the wrong key": Case(BAD_FILE, cert=client.pem, key=deep.key_pem()),
    }


async def assert_outcomes(libraries, cases, node, folder):
    async def scenario(library):
        return {name: await outcome_of(library, options[name]) for name in cases}

    options = {}
    async with AsyncExitStack() as stack:
        for name, case in cases.items():
            proxy = tls_proxy(node, case.chain, folder, client_ca=ROOT if case.cert else None)
            given = {"servers": await stack.enter_async_context(proxy), "tls": True}
            if case.server_name:
                given["server_name"] = case.server_name
            for kind in ("ca", "cert", "key"):
                if text := getattr(case, kind):
                    given[f"{kind}_file"] = path = folder / f"{len(options)}-{kind}.pem"
                    path.write_text(text, newline="")
            options[name] = given
        outcomes = await in_parallel(libraries, scenario)
    wrong = [
        f"{name}: {library.language}: {outcome}"
        for name, case in cases.items()
        for library, found in zip(libraries, outcomes, strict=True)
        if not (outcome := found[name]).startswith(
            ACCEPTED if library.language in case.lenient else case.outcome
        )
    ]
    assert not wrong, "\n".join(wrong)


async def outcome_of(library, options):
    try:
        client = await library.adapter.open("client", **options)
    except LibraryError as error:
        return f"{error.fields.get('reason', error.fields['class'])}: {error.fields['message']}"
    await client.call("close")
    return ACCEPTED


async def test_certificates_and_their_files(library_of, transports, cluster, tmp_path):
    libraries = [await library_of(transport, "") for transport in transports]
    cases = anchors() | leaves() | files()
    await assert_outcomes(libraries, cases, cluster.nodes[1].client_endpoint, tmp_path)


async def test_the_systems_store_has_a_file_and_a_directory(transports, cluster, tmp_path):
    in_file, in_directory = authority(), authority()
    (tmp_path / "certs").mkdir()
    (tmp_path / "certs/company.pem").write_text(in_directory.pem)
    (tmp_path / "certs/README").write_text("This is no certificate.")
    (tmp_path / "bundle.pem").write_text(in_file.pem)
    environment = {
        "SSL_CERT_FILE": str(tmp_path / "bundle.pem"),
        "SSL_CERT_DIR": f"{tmp_path / 'missing'}:{tmp_path / 'certs'}",
    }
    cases = {
        "a CA in the file": Case(ACCEPTED, (issue(in_file, NAMES),), ca=None),
        "a CA in the directory": Case(ACCEPTED, (issue(in_directory, NAMES),), ca=None),
        "another CA": Case(MISMATCH, ca=None),
        "ca_file replaces the store": Case(MISMATCH, (issue(in_file, NAMES),)),
    }
    async with AsyncExitStack() as stack:
        libraries = []
        for transport in transports:
            adapter = running_adapter(transport, environment=environment)
            libraries.append(Library(await stack.enter_async_context(adapter), "", ""))
        await assert_outcomes(libraries, cases, cluster.nodes[1].client_endpoint, tmp_path)
