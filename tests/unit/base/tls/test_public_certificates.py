"""Checks whom a node with a public certificate or a CA for clients admits, and what it presents."""

import asyncio
import contextlib
import socket
import ssl
import sys
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from node.base import config
from node.base.tls.certificates import TlsFileError, read_certificates
from node.base.tls.exposure import certificate_warnings, exposure_warnings
from node.base.tls.terminator import TlsTerminator
from node.server.observability.feature_metrics import tls_metrics
from node.server.tls_setup import load_tls
from tests.public_ca import CLIENT, SERVER, StandInCa, install, project

HOST = "a.mq.example"
PEERS = "1=127.0.0.1:9500,2=127.0.0.1:9501"
SINGLE = dict.fromkeys(("peers", "tls_node_cert_file", "tls_node_key_file", "tls_ca_file"))


class Site:
    """Has the CAs and the settings of node 1 in a cluster with a public certificate."""

    def __init__(self, folder):
        self.live = folder / "live"
        self.public_root = StandInCa(folder, "public root")
        self.public = self.public_root.intermediate("public")
        self.cluster = StandInCa(folder, "cluster")
        self.devices = StandInCa(folder, "devices")
        certificate, key = self.cluster.issue_node(1, "node-1.internal", HOST)
        self.settings = {
            "node_id": 1,
            "data_dir": folder,
            "peers": PEERS,
            "tls_node_cert_file": certificate,
            "tls_node_key_file": key,
            "tls_ca_file": self.cluster.file,
            **install(self.live, *self.public.issue("*.mq.example")),
        }

    def config(self, **changes):
        return config.load(self.settings | changes, {})

    def start(self, **changes):
        return TlsTerminator(self.config(**changes))


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr("node.base.tls.terminator._SETTLE_S", 0)
    return Site(tmp_path)


def other_end(pair=None, protocol=ssl.PROTOCOL_TLS_CLIENT):
    """Returns a context that verifies nothing, so that only the node can fail a handshake."""
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if pair:
        context.load_cert_chain(*pair)
    return context


def handshake(client, server, host=None):
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    ends = client.wrap_bio(back, there, server_hostname=host), server.wrap_bio(there, back, True)
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends


def is_identified(client, server, host=None):
    try:
        return any(end.getpeercert() for end in handshake(client, server, host))
    except ssl.SSLCertVerificationError:
        return False


def roles(tls, pair):
    """Returns the roles in which the node accepts the certificate."""
    material = tls.material
    handshakes = [
        ("dialing peer", other_end(pair), material.peer_server, None),
        ("answering peer", material.peer_client, other_end(pair, ssl.PROTOCOL_TLS_SERVER), None),
    ]
    for server in material.grpc_server, material.api_server:
        handshakes += [("client", other_end(pair), server, at) for at in (HOST, "node-1.internal")]
    return [role for role, *ends in handshakes if is_identified(*ends)]


AS_PEER = ["dialing peer", "answering peer"]
AS_CLIENT = ["client"] * 4


def served(site, tls):
    """Returns the expiry of the certificate that a client of the public CA verifies."""
    client = ssl.create_default_context(cafile=site.public_root.file)
    dialing, _ = handshake(client, tls.material.api_server, HOST)
    return ssl.cert_time_to_seconds(dialing.getpeercert()["notAfter"])


def expiry_of(path):
    return read_certificates(path)[0].not_valid_after_utc.timestamp()


def expiries(tls):
    return {one.labels["certificate"]: one.value for one in next(tls_metrics(tls)).samples}


@pytest.mark.parametrize("changes", [{}, SINGLE], ids=["cluster", "single"])
def test_the_public_issuer_admits_nobody(site, changes):
    tls = site.start(**changes)
    for issuer in site.public, site.public_root:
        assert roles(tls, issuer.issue_node(2)) == []
        assert roles(tls, issuer.issue(name="alice", usages=SERVER + CLIENT)) == []


def test_a_single_node_ignores_the_issuer_in_its_ca_file(site):
    loaded = site.config(**SINGLE | {"tls_ca_file": site.public_root.file}, advertise=f"{HOST}:1")
    tls = TlsTerminator(loaded)
    assert served(site, tls)
    assert roles(tls, site.public.issue_node(1)) == []
    (warning,) = certificate_warnings(loaded, tls.material)
    assert warning.startswith("tls_ca_file is ignored")


def test_a_single_node_admits_only_its_own_workers_as_peers(site):
    loaded = site.config(**SINGLE, workers=2, peer_listen="192.0.2.1:9500")
    supervisor = TlsTerminator(loaded)
    worker = TlsTerminator(loaded.for_worker(1), supervisor.temporary_identity)
    stranger = TlsTerminator(loaded)
    assert is_identified(worker.material.peer_client, supervisor.material.peer_server)
    assert not is_identified(stranger.material.peer_client, supervisor.material.peer_server)
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        handshake(other_end(), supervisor.material.peer_server)
    assert list(exposure_warnings(loaded)) == []


def test_the_cluster_ca_admits_clients_unless_they_have_their_own(site):
    pair = site.cluster.issue_node(2)
    assert roles(site.start(), pair) == AS_PEER + AS_CLIENT
    assert roles(site.start(tls_client_ca_file=site.devices.file), pair) == AS_PEER


@pytest.mark.parametrize("changes", [{}, SINGLE], ids=["cluster", "single"])
def test_a_ca_for_clients_admits_no_peer(site, changes):
    tls = site.start(**changes, tls_client_ca_file=site.devices.file)
    assert roles(tls, site.devices.issue_node(2)) == AS_CLIENT


def test_a_ca_for_clients_needs_no_public_certificate(site):
    certificate, key = site.cluster.issue_node(1)
    tls = site.start(
        **dict.fromkeys(("tls_node_cert_file", "tls_node_key_file")),
        tls_cert_file=certificate,
        tls_key_file=key,
        tls_client_ca_file=site.devices.file,
    )
    assert roles(tls, site.devices.issue_node(2)) == AS_CLIENT
    assert roles(tls, site.cluster.issue_node(2)) == AS_PEER


def test_a_ca_for_clients_below_the_cluster_ca_admits_no_peer(site):
    department = site.cluster.intermediate("department")
    devices = department.intermediate("its devices")
    tls = site.start(tls_client_ca_file=devices.file)
    for issuer in devices, devices.intermediate("factory"):
        assert roles(tls, issuer.issue_node(2)) == AS_CLIENT
    assert roles(tls, department.issue_node(2)) == AS_PEER


def test_a_ca_for_clients_above_the_cluster_ca_admits_no_peer(site):
    cluster = site.devices.intermediate("below")
    certificate, key = cluster.issue_node(1)
    tls = site.start(
        tls_node_cert_file=certificate,
        tls_node_key_file=key,
        tls_ca_file=cluster.file,
        tls_client_ca_file=site.devices.file,
    )
    assert roles(tls, site.devices.issue_node(2)) == AS_CLIENT


def test_a_ca_cannot_have_two_roles(site, tmp_path):
    bundle = tmp_path / "bundle.pem"
    for other, changes, message in (
        (site.devices, {"tls_client_ca_file": site.devices.file}, "must not admit nodes, but both"),
        (site.public_root, {}, "the issuer of .*fullchain.pem must not admit nodes"),
        (site.public, {}, "the issuer of .*fullchain.pem must not admit nodes"),
    ):
        bundle.write_bytes(site.cluster.file.read_bytes() + other.file.read_bytes())
        with pytest.raises(TlsFileError, match=message):
            site.start(tls_ca_file=bundle, **changes)
    issuer = site.cluster.intermediate("both")
    certificate, key = issuer.issue_node(1)
    with pytest.raises(TlsFileError, match="its issuer is a CA for clients"):
        site.start(
            tls_node_cert_file=certificate, tls_node_key_file=key, tls_client_ca_file=issuer.file
        )


@pytest.mark.parametrize(
    ("omitted", "message"),
    [
        (["tls_node_key_file"], "tls_node_key_file: is required with tls_node_cert_file"),
        (["tls_cert_file", "tls_key_file"], "tls_cert_file: is required with tls_node_cert_file"),
        (["peers", "tls_ca_file"], "tls_ca_file: is required with tls_node_cert_file"),
        (SINGLE.keys() - {"peers"}, "tls_ca_file: is required with tls_cert_file"),
        (["tls_node_cert_file", "tls_node_key_file"], "or a separate one in tls_node_cert_file"),
    ],
)
def test_a_missing_setting_is_named(site, omitted, message):
    with pytest.raises((config.ConfigError, TlsFileError), match=message):
        site.start(**dict.fromkeys(omitted))


def test_only_an_internal_name_selects_the_node_certificate(site):
    material = site.start().material
    client = other_end()
    client.set_alpn_protocols(["h2", "http/1.1"])
    for server, protocol in (
        (material.grpc_server, "h2"),
        (material.api_server, "http/1.1"),
        (material.http_server, "http/1.1"),
    ):
        for host in None, "127.0.0.1", HOST, "other.example", "NODE-1.internal":
            dialing, _ = handshake(client, server, host)
            setting = "tls_node_cert_file" if host == "NODE-1.internal" else "tls_cert_file"
            presented = ssl.DER_cert_to_PEM_cert(dialing.getpeercert(binary_form=True))
            assert site.settings[setting].read_text().startswith(presented)
            assert dialing.selected_alpn_protocol() == protocol


def test_a_server_name_that_is_not_ascii_prints_no_traceback(site, monkeypatch, capfd):
    monkeypatch.setattr(sys, "unraisablehook", sys.__unraisablehook__)
    server = load_tls(site.config()).material.api_server
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        other_end().wrap_bio(ssl.MemoryBIO(), hello, server_hostname="example").do_handshake()
    hello.write(hello.read().replace(b"example", b"ex\xe4mple"))
    with pytest.raises(ssl.SSLError, match="CALLBACK_FAILED"):
        server.wrap_bio(hello, ssl.MemoryBIO(), True).do_handshake()
    assert capfd.readouterr().err == ""


def test_an_advertised_host_needs_either_certificate(site):
    for host, count in (HOST, 0), ("node-1.internal", 0), ("mq.example", 1):
        loaded = site.config(advertise=f"{host}:1")
        assert len(list(certificate_warnings(loaded, TlsTerminator(loaded).material))) == count


@pytest.mark.parametrize("changes", [{}, SINGLE], ids=["cluster", "single"])
@pytest.mark.parametrize(
    "new_key",
    [
        partial(ec.generate_private_key, ec.SECP384R1()),
        partial(rsa.generate_private_key, 65_537, 2_048),
    ],
    ids=["ECDSA", "RSA"],
)
async def test_a_half_finished_swap_of_links_keeps_the_old_pair(site, changes, new_key):
    tls = site.start(**changes)
    old = served(site, tls)
    certificate, key = site.public.issue("*.mq.example", key=new_key(), days=45)
    (site.live / "fullchain.pem").unlink()
    await tls.reload()
    assert "No such file" in tls.reload_error
    install(site.live, certificate)
    await tls.reload()
    assert "is not the key of" in tls.reload_error
    assert served(site, tls) == expiries(tls)["public"] == old
    install(site.live, key)
    await tls.reload()
    assert tls.reload_error == ""
    assert served(site, tls) == expiries(tls)["public"] == expiry_of(certificate) != old


async def test_a_secret_of_kubernetes_is_reloaded(site, tmp_path):
    def write_secret(days):
        certificate, key = site.public.issue(HOST, days=days)
        project(tmp_path, {"tls.crt": certificate.read_bytes(), "tls.key": key.read_bytes()})
        return expiry_of(certificate)

    write_secret(5)
    tls = site.start(tls_cert_file=tmp_path / "tls.crt", tls_key_file=tmp_path / "tls.key")
    renewed = write_secret(90)
    await tls.reload()
    assert served(site, tls) == renewed


@pytest.mark.parametrize(
    ("options", "message"), [({"days": -1}, "expired at"), ({"usages": CLIENT}, "serverAuth")]
)
async def test_an_unusable_public_certificate_is_refused(site, options, message):
    tls = site.start()
    old = served(site, tls)
    install(site.live, *site.public.issue(HOST, **options))
    await tls.reload()
    assert message in tls.reload_error
    assert served(site, tls) == old
    with pytest.raises(TlsFileError, match=message):
        site.start()


def test_each_certificate_has_an_expiry(site):
    assert expiries(site.start()).keys() == {"node", "public", "ca"}
    install(site.live, *site.public_root.issue(HOST))
    assert expiries(site.start(**SINGLE)).keys() == {"public"}
    tls = site.start(**SINGLE, tls_client_ca_file=site.devices.file)
    assert expiries(tls)["ca"] == expiry_of(site.devices.file)


async def test_removing_a_ca_for_clients_closes_only_their_connections(site, tmp_path):
    retired = StandInCa(tmp_path, "retired")
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(site.devices.file.read_bytes() + retired.file.read_bytes())
    tls = site.start(tls_client_ca_file=bundle)
    streams = []
    writers = []
    for accept, pair in (
        (tls.accept_api, retired.issue(usages=CLIENT)),
        (tls.accept_api, site.devices.issue(usages=CLIENT)),
        (tls.accept_api, None),
        (tls.accept_peer, site.cluster.intermediate("nodes").issue_node(2)),
    ):
        stream = accept(asyncio.Protocol(), b"")
        ready = asyncio.Event()
        stream.on_ready = ready.set
        ours, theirs = socket.socketpair()
        await asyncio.get_running_loop().connect_accepted_socket(lambda one=stream: one, ours)
        opening = asyncio.open_connection(sock=theirs, ssl=other_end(pair), server_hostname=HOST)
        writers.append((await opening)[1])
        await ready.wait()
        streams.append(stream)
    bundle.write_bytes(site.devices.file.read_bytes())
    await tls.reload()
    assert [stream.is_closing() for stream in streams] == [True, False, False, False]
    for transport in (*streams, *(writer.transport for writer in writers)):
        transport.abort()
