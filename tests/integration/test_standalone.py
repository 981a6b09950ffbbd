"""Starts a standalone node repeatedly, with the variables that its image documents."""

import socket
import ssl

import pytest
from kafka.protocol.metadata import MetadataRequest, MetadataResponse

from quorumq import connect
from tests.integration.standalone_node import StandaloneNode
from tests.public_ca import StandInCa, install

pytestmark = pytest.mark.longer

PASSWORD = "an-example-password"
ADMIN = {"default_user": "admin", "default_password": PASSWORD}


@pytest.fixture
def node(tmp_path):
    return StandaloneNode(tmp_path)


@pytest.mark.exhaustive
async def test_the_default_user_is_created_once_and_keeps_authentication_on(node, tmp_path):
    (tmp_path / "password").write_text(f"{PASSWORD}\n")
    from_file = {"default_user": "admin", "default_password_file": tmp_path / "password"}
    refused = "topics: [{name: orders, replication_factor: 3}]"
    assert await node.exit_code(definitions=refused, **from_file) == 2

    # That start has served nobody, so this one is still the first.
    definitions = "{topics: [{name: orders}], users: [{name: ada}]}"
    async with node.running(definitions=definitions, **from_file):
        assert node.log.index("applied the definitions") < node.log.index("this node serves")
        assert (node.login_status(), node.login_status("admin", PASSWORD)) == (401, 200)
        async with connect(node.endpoint, user="admin", password=PASSWORD) as client:
            await client.security.alter_user("admin", password="set-by-an-operator")

    async with node.running(definitions=refused, **ADMIN):
        assert any("admin keeps its password" in warning for warning in node.warnings)
        assert PASSWORD not in node.log
        async with connect(node.endpoint, user="admin", password="set-by-an-operator") as client:
            (reported,) = (await client.admin.get_cluster()).nodes
        assert any("QUORUMQ_DEFINITIONS are not applied" in one for one in reported.warnings)

    async with node.running(default_user="admin"):
        assert node.login_status() == 401
    async with node.running():
        assert node.login_status() == 401


@pytest.mark.exhaustive
async def test_a_login_that_nobody_has_is_reported_and_can_be_added(node):
    async with node.running(auth_mode="required"):
        assert any("nobody can log in" in warning for warning in node.warnings)
    async with node.running(**ADMIN):
        assert not any("nobody" in warning for warning in node.warnings)
        assert node.login_status("admin", PASSWORD) == 200


async def test_growing_neither_closes_ports_nor_opens_the_data_silently(node):
    async with node.running(default_user="guest", default_password="guest"):
        assert (node.login_status("guest", "guest"), node.login_status()) == (200, 401)
        assert any("easy to guess" in warning for warning in node.warnings)
    member = {"node_id": 1, "peer_listen": f"127.0.0.1:{node.peer_port}", "amqp_listen": ""}
    assert await node.exit_code(**member) == 2
    assert "QUORUMQ_AUTH_MODE" in node.log
    async with node.running(until="this node serves clients", auth_mode="required", **member):
        (warning,) = (one for one in node.warnings if "no longer standalone" in one)
        assert warning.endswith("set QUORUMQ_AMQP_LISTEN=[::]:5672")


def advertised_host(context, port, server_name):
    request = MetadataRequest(topics=[], version=1)
    request.with_header()
    plain = socket.create_connection(("127.0.0.1", port))
    with context.wrap_socket(plain, server_hostname=server_name) as connection:
        connection.sendall(request.encode(header=True, framed=True))
        with connection.makefile("rb") as answer:
            frame = answer.read(int.from_bytes(answer.read(4)))
    (broker,) = MetadataResponse.decode(frame, 1, header=True).brokers
    return broker.host


@pytest.mark.exhaustive
async def test_kafka_clients_are_sent_to_a_name_in_the_certificate(node, tmp_path):
    ca = StandInCa(tmp_path, "root")
    files = install(tmp_path / "live", *ca.issue("*.mq.example", "mq.example", "localhost"))
    context = ssl.create_default_context(cafile=ca.file)
    context.check_hostname = False
    extra = f"containers=*:{node.containers_port}"
    async with node.running(kafka_extra_advertise=extra, **files):
        assert not any("`kafka" in warning for warning in node.warnings)
        unnamed = {node.ports["kafka_listen"]: "localhost", node.containers_port: "mq.example"}
        for port, host in unnamed.items():
            assert advertised_host(context, port, "eu.mq.example") == "eu.mq.example"
            assert advertised_host(context, port, "other.example") == host
            assert advertised_host(context, port, None) == host
