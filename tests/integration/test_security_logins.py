"""Checks passwords, client certificates, JWTs and quotas on a real secured cluster."""

import asyncio
import base64
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import grpc.aio
import jwt
import pika
import pytest
import pytest_asyncio
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from node.api.auth.failed_logins import USER_FAILURES_BURST
from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import PermissionDenied, QuotaReached, Unauthenticated
from quorumq.v1 import security_pb2, security_pb2_grpc

ISSUER, AUDIENCE = "https://login.example.org", "broker"
PASSWORD = "correct hörse: battery"
KEYS = {
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "RS256": rsa.generate_private_key(65_537, 2_048),
}


def public_jwk(algorithm):
    key = jwt.get_algorithm_by_name(algorithm).to_jwk(KEYS[algorithm].public_key(), as_dict=True)
    return {**key, "kid": algorithm}


def signed(algorithm="ES256", *, key=None, kid=None, **changes):
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "app", "exp": time.time() + 600, **changes}
    claims = {name: value for name, value in claims.items() if value is not None}
    headers = {"kid": kid or algorithm}
    key = key or KEYS.get(algorithm)
    return jwt.encode(claims, key and jwt.Key.load(key, algorithm), algorithm, headers)


class KeySetHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"keys": [public_jwk(name) for name in KEYS]}).encode())

    def log_message(self, *_arguments):
        pass


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secure_cluster():
    with HTTPServer(("127.0.0.1", 0), KeySetHandler) as issuer:
        threading.Thread(target=issuer.serve_forever, daemon=True).start()
        settings = {
            "oidc_issuer": ISSUER,
            "oidc_audience": AUDIENCE,
            "oidc_jwks_url": f"http://127.0.0.1:{issuer.server_port}/keys",
            "log_level": "debug",
        }
        try:
            async with LocalCluster(secure=True, amqp=True, settings=settings) as cluster:
                yield cluster
        finally:
            issuer.shutdown()


@pytest_asyncio.fixture(loop_scope="session")
async def root(secure_cluster):
    async with await connect(secure_cluster.servers, **secure_cluster.client_options) as client:
        yield client


def login(cluster, **options):
    return connect(cluster.servers, ca_file=cluster.tls.ca_file, **options)


def channel_to(cluster, node_id):
    credentials = grpc.ssl_channel_credentials(cluster.tls.ca_file.read_bytes())
    options = [("grpc.use_local_subchannel_pool", 1)]
    return grpc.aio.secure_channel(cluster.nodes[node_id].client_endpoint, credentials, options)


async def answer(channel, header):
    """Returns the caller's principal, or the reason and the text of the refusal."""
    stub = security_pb2_grpc.SecurityServiceStub(channel)
    try:
        told = await stub.WhoAmI(security_pb2.WhoAmIRequest(), metadata=[("authorization", header)])
    except grpc.aio.AioRpcError as error:
        return f"{error.trailing_metadata()['quorumq-reason']}: {error.details()}"
    return told.principal


def basic(user, password):
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


async def test_a_password_serves_until_its_user_changes_it(secure_cluster, root, topic):
    await root.admin.create_topic(topic)
    await root.security.create_user("ada", password=PASSWORD)
    await root.security.grant("ada", "admin", topic=topic)
    async with await login(secure_cluster, user="ada", password=PASSWORD) as ada:
        await ada.send(topic, b"1")
        reader = aiter(ada.reader(topic))
        await anext(reader)
        token = await ada.security.create_token()
        await ada.security.alter_user("ada", password="another " + PASSWORD)
        with pytest.raises(Unauthenticated, match="password"):
            await anext(reader)
    async with await login(secure_cluster, token=token.secret) as ada:
        assert (await ada.security.whoami()).principal == "ada"
    secrets = (PASSWORD, token.secret, secure_cluster.tls.root_token_file.read_text().strip())
    for node in secure_cluster.nodes.values():
        for path in (node.log_path, *node.data_dir.rglob("*.log")):
            content = path.read_bytes()
            assert not [secret for secret in secrets if secret.encode() in content], path
    logs = "".join(node.log_path.read_text() for node in secure_cluster.nodes.values())
    audited = [json.loads(line)["audit"] for line in logs.splitlines() if '"audit"' in line]
    assert {"name": "ada", "password": "***"} in [
        entry.get("request") for entry in audited if entry["operation"] == "AlterUser"
    ]


async def test_concurrent_logins_pass_and_a_refusal_does_not_reveal_the_user(secure_cluster, root):
    await root.security.create_user("bob", password=PASSWORD)
    async with channel_to(secure_cluster, 2) as channel:
        logins = (answer(channel, basic("bob", PASSWORD)) for _ in range(4 * USER_FAILURES_BURST))
        assert set(await asyncio.gather(*logins)) == {"bob"}
        wrong = await answer(channel, basic("bob", "wrong"))
        assert wrong == await answer(channel, basic("nobody", "wrong"))
        assert wrong.startswith("UNAUTHENTICATED")


async def test_a_certificate_is_valid_only_while_its_user_is(secure_cluster, root):
    cert_file, key_file = secure_cluster.issue_client_certificate("carol")

    async def whoami():
        async with await login(secure_cluster, cert_file=cert_file, key_file=key_file) as client:
            return await client.security.whoami()

    with pytest.raises(Unauthenticated, match="'carol', which does not exist"):
        await whoami()
    await root.security.create_user("carol")
    told = await whoami()
    assert (told.principal, told.method) == ("carol", "certificate")
    await root.security.alter_user("carol", disabled=True)
    async with asyncio.timeout(30):
        with pytest.raises(Unauthenticated, match="disabled"):  # noqa: PT012
            while True:
                await whoami()


async def test_a_jwt_has_the_rights_of_its_subject_and_groups(secure_cluster, root, topic):
    await root.admin.create_topic(topic)
    await root.security.grant("oidc:app", "produce", topic=topic)
    await root.security.grant("group:readers", "consume", topic=topic)
    async with await login(secure_cluster, token=signed()) as app:
        await app.send(topic, b"1")
        with pytest.raises(PermissionDenied):
            await anext(aiter(app.reader(topic)))
    token = signed("RS256", sub="root", groups=["readers", *(f"{n:050}" for n in range(199))])
    async with await login(secure_cluster, token=token) as member:
        assert (await anext(aiter(member.reader(topic)))).value == b"1"
        with pytest.raises(PermissionDenied, match="oidc:root"):
            await member.send(topic, b"2")


async def test_a_jwt_is_an_amqp_password_and_can_be_replaced(secure_cluster, root):
    await root.security.grant("group:amqp", "produce", topic="jwt/*")
    host, _, port = secure_cluster.nodes[1].amqp_endpoint.rpartition(":")
    tls = pika.SSLOptions(ssl.create_default_context(cafile=secure_cluster.tls.ca_file), host)

    def log_in(token):
        credentials = pika.PlainCredentials("", token)
        return pika.BlockingConnection(
            pika.ConnectionParameters(
                host, int(port), "jwt", credentials, ssl_options=tls, stack_timeout=60
            )
        )

    def use():
        with pytest.raises(pika.exceptions.ProbableAuthenticationError, match="expired"):
            log_in(signed(exp=time.time() - 1))
        with log_in(signed("RS256", groups=["amqp"])) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("amq.fanout", "", b"", pika.BasicProperties(user_id="oidc:app"))
            connection.update_secret(signed(), "without the group")
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
                channel.basic_publish("amq.fanout", "", b"")

    await asyncio.to_thread(use)


async def test_an_invalid_jwt_is_rejected_with_its_cause(secure_cluster):
    cases = [
        (signed(exp=time.time() - 1), "expired"),
        (signed(exp=None), '"exp"'),
        (signed(nbf=time.time() + 600), "not yet valid"),
        (signed(aud="other"), "Audience"),
        (signed(iss="https://other.example.org"), "issuer"),
        (signed(sub=None), "claim sub"),
        (signed(groups={"a": 1}), "claim groups"),
        (signed(key=ec.generate_private_key(ec.SECP256R1())), "Signature"),
        (signed("none", kid="ES256"), "algorithm"),
        (signed("HS256", key="k" * 64, kid="RS256"), "algorithm"),
        (signed("RS256", kid="ES256"), "JWT is invalid"),
        ("a.b.c", "JWT is invalid"),
    ]
    for number, (token, cause) in enumerate(cases):
        async with channel_to(secure_cluster, 1 + 2 * (number % 2)) as channel:
            refusal = await answer(channel, f"Bearer {token}")
        assert refusal.startswith("UNAUTHENTICATED"), cause
        assert cause in refusal


async def test_a_producer_over_its_quotas_loses_and_repeats_nothing(secure_cluster, root):
    topic, values = "quota/records", [b"%04d" % n + bytes(1_000) for n in range(300)]
    await root.admin.create_topic(topic, partitions=3)
    await root.security.create_user("dora")
    await root.security.grant("dora", ["produce", "consume"], topic="quota/*")
    await root.security.set_quota(principal="dora", produce_bytes_per_s=50_000)
    token = (await root.security.create_token("dora")).secret
    async with await login(secure_cluster, token=token) as dora:
        async with dora.producer(topic, batch_bytes_max=10_000) as producer:
            await asyncio.gather(*(producer.send(value) for value in values))
        assert sorted([one.value async for one in dora.reader(topic, follow=False)]) == values
        await root.security.set_quota(namespace="quota", stored_bytes_max=100_000)
        async with asyncio.timeout(60):
            with pytest.raises(QuotaReached, match="namespace quota stores"):  # noqa: PT012
                while True:
                    await dora.send(topic, b"more")
