"""Checks SASL, and that rights, quotas, revocation and the audit log apply to Kafka connections."""

import asyncio
import hashlib
import hmac
import json
import struct
from base64 import b64decode, b64encode

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.metadata import ApiVersionsRequest, MetadataRequest
from kafka.protocol.producer import ProduceRequest
from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest

from node.api.auth.failed_logins import TURN_WAIT_S_MAX, USER_FAILURES_BURST, USER_FAILURES_PER_S
from node.api.auth.options import AuthMode
from node.protocols.kafka.connection import LOGIN_BYTES_MAX, LOGIN_S_MAX
from node.protocols.kafka.errors import KafkaCode as Code
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import add_secured, root
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.kafka.harness import with_kafka

PASSWORD = "correct horse"


with_kafka_logins = with_kafka(nodes=1, auth=AuthMode.REQUIRED).extend(add_secured)


async def start(cluster, mechanism, version=1):
    client = cluster.connect()
    assert (await client.call(SaslHandshakeRequest(mechanism=mechanism), version)).error_code == 0
    return client


def step(client, message):
    return client.call(SaslAuthenticateRequest(auth_bytes=message), 2)


async def plain(cluster, user, password):
    client = await start(cluster, "PLAIN")
    return client, (await step(client, f"\0{user}\0{password}".encode())).error_code


async def scram(cluster, user, password, digest="sha256", nonce=None):
    """Returns the client, the error code and the salt."""
    client = await start(cluster, f"SCRAM-SHA-{digest[3:]}")
    first = f"n={user},r=abc".encode()
    challenge = (await step(client, b"n,," + first)).auth_bytes
    fields = dict(part.split(b"=", 1) for part in challenge.split(b","))
    salted = hashlib.pbkdf2_hmac(
        digest, password.encode(), b64decode(fields[b"s"]), int(fields[b"i"])
    )
    final = b"c=biws,r=" + (nonce or fields[b"r"])
    text, key = b",".join((first, challenge, final)), hmac.digest(salted, b"Client Key", digest)
    signature = hmac.digest(hashlib.new(digest, key).digest(), text, digest)
    proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
    answer = await step(client, final + b",p=" + b64encode(proof))
    if not answer.error_code:
        expected = hmac.digest(hmac.digest(salted, b"Server Key", digest), text, digest)
        assert answer.auth_bytes == b"v=" + b64encode(expected)
    return client, answer.error_code, fields[b"s"]


async def topics(client, *names):
    asked = [MetadataRequest.MetadataRequestTopic(name=name) for name in names] or None
    response = await client.call(MetadataRequest(topics=asked), 12)
    return {topic.name: topic.error_code for topic in response.topics}


async def is_served(client):
    try:
        await topics(client)
    except ConnectionError:
        return False
    return True


def denials(setup):
    entries = map(json.loads, (setup.folder / "audit").read_text().splitlines())
    return [
        (e["operation"], e["principal"]) for e in entries if e["outcome"] not in ("OK", "STARTED")
    ]


def add_ada(setup):
    request = pb.CreateUserRequest(name="ada", password=PASSWORD)
    return setup.manage.security.create_user(request, root())


@pytest.mark.longer
@with_kafka_logins
async def test_every_mechanism_accepts_right_credentials_only(cluster, setup):
    await add_ada(setup)
    await setup.user("bob")
    for client, code, *_ in [
        await plain(cluster, "anyone", setup.tokens["bob"].secret),
        await plain(cluster, "ada", PASSWORD),
        await plain(cluster, ":token", ROOT_TOKEN),
        await scram(cluster, "ada", PASSWORD),
        await scram(cluster, "ada", PASSWORD, "sha512"),
    ]:
        assert (code, await is_served(client)) == (0, True)
    refused = [
        await plain(cluster, "ada", "wrong"),
        await plain(cluster, "ada", ROOT_TOKEN),
        await plain(cluster, "a\0b", "c"),
        await scram(cluster, "ada", PASSWORD, nonce=b"abc"),
        await scram(cluster, "ada", "wrong"),
        await scram(cluster, "nobody", PASSWORD),
        await scram(cluster, "nobody", ""),
    ]
    for client, code, *_ in refused:
        assert (code, await is_served(client)) == (Code.SASL_AUTHENTICATION_FAILED, False)
    assert refused[-1][2] == refused[-2][2] != refused[-3][2]
    assert denials(setup).count(("KafkaConnect", "ada")) == 3
    bearer = await start(cluster, "OAUTHBEARER")
    await step(bearer, f"n,,\x01auth=Bearer {ROOT_TOKEN}\x01\x01".encode())
    assert await is_served(bearer)
    old, message = await start(cluster, "PLAIN", 0), f"\0ada\0{PASSWORD}".encode()
    old.write(struct.pack(">i", len(message)) + message)
    assert (await old.expect(), await is_served(old)) == (b"", True)


@pytest.mark.longer
@with_kafka_logins
async def test_nothing_else_is_served_before_a_login(cluster, setup):
    assert not await is_served(cluster.connect())
    assert not await is_served(await start(cluster, "PLAIN"))
    assert (await step(cluster.connect(), b"x")).error_code == Code.ILLEGAL_SASL_STATE
    answer = await cluster.connect().call(SaslHandshakeRequest(mechanism="GSSAPI"), 1)
    assert (answer.error_code, "PLAIN" in answer.mechanisms) == (33, True)
    large, idle = cluster.connect(), cluster.connect()
    trusted, _ = await plain(cluster, ":token", ROOT_TOKEN)
    large.write(struct.pack(">ih", LOGIN_BYTES_MAX + 1, ApiVersionsRequest.API_KEY))
    await idle.call(ApiVersionsRequest(), 3)
    assert (large.is_closed, idle.is_closed) == (True, False)
    await asyncio.sleep(LOGIN_S_MAX + 1)
    assert (idle.is_closed, trusted.is_closed) == (True, False)
    again = await trusted.call(SaslHandshakeRequest(mechanism="PLAIN"), 1)
    assert again.error_code == Code.ILLEGAL_SASL_STATE


@pytest.mark.parametrize("mode", [AuthMode.PERMISSIVE, AuthMode.DISABLED])
def test_a_login_is_optional_in_other_modes(mode):
    async def scenario(cluster, setup):
        assert await is_served(cluster.connect())
        client, _ = await plain(cluster, "ada", "wrong")
        assert await is_served(client) == (mode is AuthMode.DISABLED)

    with_kafka_logins.run(scenario, auth=mode)


@pytest.mark.longer
@with_kafka_logins
async def test_guesses_are_limited_even_if_they_were_begun_together(cluster, setup):
    await add_ada(setup)
    allowed = USER_FAILURES_BURST + int(TURN_WAIT_S_MAX * USER_FAILURES_PER_S)
    guesses = [scram(cluster, "ada", "wrong") for _ in range(allowed)]
    *_, right = await asyncio.gather(
        *guesses, scram(cluster, "ada", PASSWORD), return_exceptions=True
    )
    assert isinstance(right, ConnectionError)
    await asyncio.sleep(2)
    assert (await scram(cluster, "ada", PASSWORD))[1] == 0


@with_kafka_logins
async def test_rights_decide_what_is_shown_and_created(cluster, setup):
    await setup.user("bob", "produce default/orders", "admin default/bob-*")
    await setup.topic("orders")
    await setup.topic("secret")
    client, _ = await plain(cluster, ":token", setup.tokens["bob"].secret)
    assert await topics(client) == {"orders": 0}
    denied = Code.TOPIC_AUTHORIZATION_FAILED
    found = await topics(client, "secret", "missing", "bob-1")
    assert found == {"secret": denied, "missing": denied, "bob-1": 0}
    await setup.grant("bob", "produce default/missing")
    assert await topics(client, "missing") == {"missing": denied}
    new = CreateTopicsRequest.CreatableTopic(name="x", num_partitions=1, replication_factor=1)
    created = await client.call(CreateTopicsRequest(topics=[new]), 7)
    assert created.topics[0].error_code == denied
    assert denials(setup) == [("GetMetadata", "bob")] * 2 + [("CreateTopic", "bob")] * 2


@with_kafka_logins
async def test_a_connection_counts_against_its_quota_and_ends_with_its_credentials(cluster, setup):
    await setup.user("bob")
    await setup.quota(principal="bob", connections_max=1)
    token = setup.tokens["bob"]
    first, _ = await plain(cluster, ":token", token.secret)
    with pytest.raises(ConnectionError):
        await plain(cluster, ":token", token.secret)
    first.close()
    second, _ = await plain(cluster, ":token", token.secret)
    assert await is_served(second)
    revoke = pb.RevokeTokenRequest(token_id=token.token.token_id)
    await setup.manage.security.revoke_token(revoke, root())
    await cluster.until(lambda: second.is_closed, "a closed connection", within_s=2)


@with_kafka_logins
async def test_a_byte_quota_delays_pipelined_produces_in_order(cluster, setup):
    await setup.user("bob", "produce default/orders")
    await setup.topic("orders")
    await setup.quota(principal="bob", produce_bytes_per_s=10_000)
    client, _ = await plain(cluster, ":token", setup.tokens["bob"].secret)
    batch = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 20)
    batch.append(0, 0, None, bytes(20_000), [])
    topic = ProduceRequest.TopicProduceData
    data = [topic.PartitionProduceData(index=0, records=bytes(batch.build()))]
    request = ProduceRequest(
        acks=-1, timeout_ms=1_000, topic_data=[topic(name="orders", partition_data=data)]
    )
    began = asyncio.get_running_loop().time()
    responses = await asyncio.gather(*(client.send(request, 9) for _ in range(5)))
    offsets = [one.responses[0].partition_responses[0].base_offset for one in responses]
    assert offsets == [0, 1, 2, 3, 4]
    assert all(900 < response.throttle_time_ms < 2_100 for response in responses)
    assert 6.9 < asyncio.get_running_loop().time() - began < 7.5


@with_kafka_logins(auth=AuthMode.DISABLED)
async def test_login_messages_are_bounded_even_if_no_login_is_required(cluster, _setup):
    message = b"n,," + b"\x01" * LOGIN_BYTES_MAX
    with pytest.raises(ConnectionError):
        await step(await start(cluster, "OAUTHBEARER"), message)
    bare = await start(cluster, "OAUTHBEARER", 0)
    bare.write(struct.pack(">i", len(message)) + message[:10])
    with pytest.raises(ConnectionError):
        await asyncio.wait_for(bare.expect(), 1)
