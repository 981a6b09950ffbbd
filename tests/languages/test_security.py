"""TLS, every kind of credentials, their renewal, and the errors of access control."""

import asyncio
import os
from functools import partial

import pytest_asyncio
from grpc import StatusCode

from clients.conformance.driver import running_adapter
from node.base.tls.directory import TlsDirectory
from quorumq import connect
from quorumq.v1.errors_pb2 import Error
from tests.languages.interceptor import Abort
from tests.languages.steps import (
    assert_error,
    background,
    fails,
    in_parallel,
    numbered,
    numbers,
    read,
    receive,
    send,
    settle,
    store,
)
from tests.real_nodes import cluster_fixture

PASSWORD = "correct hörse: battery"


secured = cluster_fixture(2, secure=True, scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def root(secured):
    async with connect(secured.servers, **secured.client_options) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def library(library_of, language, secured, root):
    """Its topic has a queue, and a user of the same name may only produce and consume there."""
    library = await library_of(language, secured.servers)
    await add_user(root, library.topic)
    return library


async def add_user(root, name):
    await root.admin.create_topic(name, partitions=2)
    await root.admin.create_subscription(name, "workers", kind="queue", retry_delay_ms=1)
    await root.security.create_user(name, password=PASSWORD)
    await root.security.grant(name, ["produce", "consume"], topic=name)


async def assert_round_trip(library):
    await library.produce([*numbered(1, partition=0), *numbered(1, first=1, partition=1)])
    consumer = await library.consumer()
    for _ in range(2):
        await settle(consumer, await receive(consumer))
    await consumer.call("close")
    assert set(numbers(await library.read_all())) == {0, 1}


def replace_file(path, text):
    path.with_suffix(".new").write_text(text)
    os.replace(path.with_suffix(".new"), path)


async def test_every_kind_of_credentials(library, secured, root, tmp_path):
    user = library.topic
    token = (await root.security.create_token(user)).secret
    cert_file, key_file = secured.issue_client_certificate(user)
    (tmp_path / "token").write_text(f"\ufeff{token}\r\n")
    (tmp_path / "password").write_text(f" {PASSWORD}\u00a0\t\n\n")
    for credentials in (
        {"token": token},
        {"token_file": tmp_path / "token", "server_name": "localhost"},
        {"user": user, "password": PASSWORD},
        {"user": user, "password_file": tmp_path / "password"},
        {"cert_file": cert_file, "key_file": key_file},
    ):
        await library.connect(ca_file=secured.tls.ca_file, **credentials)
        await assert_round_trip(library)
    assert not [line for line in library.adapter.log if token in line or PASSWORD in line]


async def test_the_environment_configures_a_client_unless_options_do(library, secured):
    environment = {"QUORUMQ_SERVERS": secured.servers, **secured.client_environment}
    async with running_adapter(library.language, environment=environment) as adapter:
        client = await adapter.open("client")
        await client.call("admin.create_topic", topic=f"{library.topic}-by-root", config={})
        client = await adapter.open("client", user=library.topic, password=PASSWORD)
        with fails("PermissionDenied", "PERMISSION_DENIED", retriable=False, outcome_known=True):
            await client.call("admin.delete_topic", topic=f"{library.topic}-by-root")


async def test_wrong_credentials_are_rejected(library, secured):
    for credentials in ({}, {"token": "not-a-real-secret"}):
        with fails("Unauthenticated", "UNAUTHENTICATED", retriable=False) as caught:
            await library.connect(ca_file=secured.tls.ca_file, **credentials)
        assert "not-a-real-secret" not in str(caught.value)


async def test_contradictory_options_are_rejected(library, secured, tmp_path):
    ca_file = secured.tls.ca_file
    (tmp_path / "empty").write_text("")
    for options in (
        {"ca_file": tmp_path / "missing.pem"},
        {"ca_file": secured.tls.root_token_file},
        {"ca_file": ca_file, "tls": False},
        {"ca_file": ca_file, "token_file": tmp_path / "empty"},
        {"ca_file": ca_file, "token": "a", "user": "b", "password": "c"},
        {"ca_file": ca_file, "token": "line\nbreak"},
        {"ca_file": ca_file, "user": "a"},
        {"cert_file": ca_file},
        {"servers": "broker.invalid:9400", "token": "would travel in plaintext"},
    ):
        with fails("Argument"):
            await library.connect(**options)


async def test_a_tls_mismatch_is_named(library_of, languages, secured, cluster, tmp_path):
    other = TlsDirectory(tmp_path / "other")
    other.initialize({})
    mismatches = (
        {"ca_file": other.ca_file},
        {"ca_file": secured.tls.ca_file, "server_name": "elsewhere.test"},
        {"ca_file": secured.tls.ca_file, "servers": cluster.servers},
        {},
    )

    async def scenario(library):
        for options in mismatches:
            with fails("Unavailable", "TLS_MISMATCH", outcome_known=True):
                await library.connect(**options)

    await in_parallel([await library_of(one, secured.servers) for one in languages], scenario)


async def test_open_streams_switch_to_a_renewed_token(library, secured, root, tmp_path):
    old, new = [await root.security.create_token(library.topic) for _ in range(2)]
    replace_file(tmp_path / "token", old.secret)
    await library.connect(ca_file=secured.tls.ca_file, token_file=tmp_path / "token")
    producer, consumer = await library.open("producer"), await library.consumer()
    reader = await library.open("reader")
    for number in range(2):
        await store(producer, numbered(1, first=number))
        record = await receive(consumer)
        if number == 0:
            replace_file(tmp_path / "token", new.secret)
            await root.security.revoke_token(old.token.token_id)
        await settle(consumer, record)
        assert numbers([record]) == numbers(await read(reader, 1)) == [number]


async def test_workers_wait_for_a_changed_password(library_of, transports, secured, root, tmp_path):
    async def scenario(library):
        user, path = library.topic, tmp_path / library.topic
        await add_user(root, user)
        replace_file(path, PASSWORD)
        await library.connect(ca_file=secured.tls.ca_file, user=user, password_file=path)
        producer, consumer = await library.open("producer"), await library.consumer()
        reader = await library.open("reader")
        await store(producer, numbered(1, partition=0))
        held = await receive(consumer)
        await root.security.alter_user(user, password="another password")
        await library.until_logged("Waiting up to 10 minutes", str(path))
        async with background(store(producer, numbered(5, first=1, partition=0))) as storing:
            with fails("Unauthenticated", "UNAUTHENTICATED"):
                await library.admin("describe_topic", timeout_ms=1_500)
            replace_file(path, "another password")
            await storing
        await settle(consumer, held)
        for number in range(1, 6):
            await settle(consumer, record := await receive(consumer))
            assert numbers([record]) == [number]
        assert numbers(await read(reader, 6)) == list(range(6))

    await in_parallel([await library_of(one, secured.servers) for one in transports], scenario)


async def test_a_waiting_client_spares_the_node(library_of, transports, interceptor, tmp_path):
    def reject(_request):
        raise Abort(StatusCode.UNAUTHENTICATED, rejection)

    async def begin(library):
        replace_file(tmp_path / library.topic, library.topic)
        await library.connect(token_file=tmp_path / library.topic)
        await library.create_topic()
        producers[library] = await library.open("producer")

    async def wait(library):
        describe = partial(library.admin, "describe_topic")
        with fails("Unauthenticated", retriable=True, outcome_known=True):
            await describe(timeout_ms=900)
        sending = send(producers[library], numbered(1))
        waiting[library] = asyncio.gather(sending, *(describe() for _ in range(20)))
        await asyncio.sleep(2.5)  # Each of them tries again twice.
        header = f"Bearer {library.topic}"
        assert len([1 for _, sent in interceptor.metadata if header in sent.values()]) <= 3

    async def resume(library):
        """The rejected token has become valid again."""
        assert "error" not in (await waiting[library])[0][0]

    rejection = Error(reason="REASON_UNAUTHENTICATED", message="revoked", outcome_known=True)
    libraries = [await library_of(one, interceptor.endpoint) for one in transports]
    producers, waiting = {}, {}
    await in_parallel(libraries, begin)
    interceptor.reset()
    interceptor.on_request |= dict.fromkeys(
        ["DescribeTopic", "GetMetadata", "ProduceStream"], reject
    )
    await in_parallel(libraries, wait)
    interceptor.reset()
    await in_parallel(libraries, resume)


async def test_a_revoked_token_ends_a_consumer_and_a_producer(library, secured, root):
    token = await root.security.create_token(library.topic)
    await library.connect(ca_file=secured.tls.ca_file, token=token.secret)
    producer, consumer = await library.open("producer"), await library.consumer()
    async with background(consumer.call("run", concurrency=1)) as running:
        await root.security.revoke_token(token.token.token_id)
        with fails("Unauthenticated", "UNAUTHENTICATED"):
            await running
    while "error" not in (result := (await send(producer, numbered(1)))[0]):
        pass  # The producer's node may learn of the revocation later.
    assert_error(result["error"], "Unauthenticated", "UNAUTHENTICATED")


async def test_a_producer_waits_for_its_quota(library_of, languages, secured, root):
    async def scenario(library):
        await add_user(root, library.topic)
        await root.security.set_quota(principal=library.topic, produce_bytes_per_s=100_000)
        await library.connect(ca_file=secured.tls.ca_file, user=library.topic, password=PASSWORD)
        records = [{"value": b"%1000d" % number, "partition": 0} for number in range(300)]
        await library.produce(records, batch_bytes_max=10_000)
        assert numbers(await library.read_all()) == list(range(300))

    await in_parallel([await library_of(one, secured.servers) for one in languages], scenario)
