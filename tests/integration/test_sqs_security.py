"""Checks TLS, signatures, ACLs and quotas through boto3, against real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from contextlib import contextmanager

import aiohttp
import boto3
import pytest
import pytest_asyncio
from botocore import UNSIGNED
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.backups import create, restore
from tests.integration.command import quorumq
from tests.integration.watching import until_logged
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.longer

DUMMY = ("dummy", "dummy")


@pytest.fixture(scope="module", autouse=True)
def isolated_from_aws():
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        yield


cluster = cluster_fixture(sqs=True, secure=True, scope="module")


@pytest_asyncio.fixture(loop_scope="session")
async def root(cluster):
    async with connect(cluster.servers, **cluster.client_options) as client:
        yield client.security


def sdk(cluster, key, node_id=1, **config):
    """Returns an async function that calls an operation of a boto3 client."""
    client = boto3.client(
        "sqs",
        endpoint_url=cluster.nodes[node_id].sqs_url,
        region_name="eu-west-1",
        aws_access_key_id=key[0],
        aws_secret_access_key=key[1],
        verify=str(cluster.tls.ca_file) if cluster.secure else None,
        config=Config(retries={"total_max_attempts": 1}, proxies={}, **config),
    )
    return lambda operation, **given: asyncio.to_thread(getattr(client, operation), **given)


async def new_key(root, user, action, topic):
    await root.create_user(user)
    await root.grant(user, action, topic=topic)
    created = await root.create_token(user, access_key=True)
    return created.token.token_id, created.secret


@contextmanager
def fails(code):
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code


def trust(cluster):
    return ssl.create_default_context(cafile=cluster.tls.ca_file)


async def until_calls(cluster, node_id, count):
    url = f"https://{cluster.nodes[node_id].metrics_endpoint}/metrics"
    async with asyncio.timeout(15), aiohttp.ClientSession() as session:
        while True:
            async with session.get(url, ssl=trust(cluster)) as response:
                if f"\nquorumq_calls {count}.0\n" in await response.text():
                    return
            await asyncio.sleep(0.02)


async def test_each_right_allows_only_its_operations(cluster, root):
    owner = sdk(cluster, await new_key(root, "owner", "admin", "jobs*"))
    sender = sdk(cluster, await new_key(root, "sender", "produce", "jobs"), 2)
    worker = sdk(cluster, await new_key(root, "worker", "consume", "jobs"), 3)
    url = (await owner("create_queue", QueueName="jobs"))["QueueUrl"]
    other = (await owner("create_queue", QueueName="jobs-other"))["QueueUrl"]
    assert url == f"{cluster.nodes[1].sqs_url}/123456789012/jobs"
    for user in (sender, worker):
        own_url = (await user("get_queue_url", QueueName="jobs"))["QueueUrl"]
        assert (await user("list_queues"))["QueueUrls"] == [own_url]
        assert (await user("get_queue_attributes", QueueUrl=url, AttributeNames=["All"]))[
            "Attributes"
        ]
    await sender("send_message", QueueUrl=url, MessageBody="ü" * 200_000)
    (message,) = (await worker("receive_message", QueueUrl=url, WaitTimeSeconds=10))["Messages"]
    handle = {"QueueUrl": url, "ReceiptHandle": message["ReceiptHandle"]}
    for user, operation, parameters in (
        (owner, "create_queue", {"QueueName": "payroll"}),
        (sender, "receive_message", {"QueueUrl": url}),
        (sender, "delete_message", handle),
        (sender, "change_message_visibility", handle | {"VisibilityTimeout": 0}),
        (sender, "send_message", {"QueueUrl": other, "MessageBody": "x"}),
        (sender, "get_queue_url", {"QueueName": "no-such-queue"}),
        (sender, "tag_queue", {"QueueUrl": url, "Tags": {"a": "b"}}),
        (worker, "send_message", {"QueueUrl": url, "MessageBody": "x"}),
        (worker, "set_queue_attributes", {"QueueUrl": url, "Attributes": {"DelaySeconds": "1"}}),
        (worker, "purge_queue", {"QueueUrl": url}),
        (worker, "delete_queue", {"QueueUrl": url}),
    ):
        with fails("AccessDenied"):
            await user(operation, **parameters)
    await worker("delete_message", **handle)
    await owner("delete_queue", QueueUrl=url)


async def test_bad_credentials_get_the_codes_of_aws_and_are_audited(cluster, root):
    key_id, secret = await new_key(root, "audited", "describe", "*/*")
    for key, config, code in (
        (DUMMY, {}, "InvalidClientTokenId"),
        ((secret, key_id), {}, "InvalidClientTokenId"),
        ((key_id, "wrong"), {}, "SignatureDoesNotMatch"),
        (DUMMY, {"signature_version": UNSIGNED}, "MissingAuthenticationToken"),
    ):
        with fails(code):
            await sdk(cluster, key, **config)("list_queues")
    await until_logged(cluster.nodes[1].log_path, "does not match")
    log = cluster.nodes[1].log_path.read_text()
    assert any(key_id in line and "does not match" in line for line in log.splitlines())
    assert secret not in log


async def test_presigned_urls_and_certificates_authenticate(cluster, root):
    key = await new_key(root, "linked", "admin", "linked")
    node, browser = cluster.nodes[2], {"Sec-Fetch-Site": "cross-site"}
    parameters = {"Action": "CreateQueue", "QueueName": "linked"}
    request = AWSRequest("GET", f"{node.sqs_url}/", params=parameters)
    SigV4QueryAuth(Credentials(*key), "sqs", "us-east-1", 60).add_auth(request)
    certified = trust(cluster)
    certified.load_cert_chain(*(files := cluster.issue_client_certificate("linked")))
    async with aiohttp.ClientSession() as session:
        async with session.get(request.url, ssl=trust(cluster), headers=browser) as response:
            assert "/123456789012/linked</QueueUrl>" in await response.text()
        # A browser would present the certificate for any page.
        async with session.post(
            node.sqs_url, data=parameters, ssl=certified, headers=browser
        ) as response:
            assert "<Code>AccessDenied</Code>" in await response.text()
        async with session.post(node.sqs_url.replace("https", "http"), data=parameters) as response:
            assert "requires TLS" in await response.text()
    with_certificate = sdk(cluster, DUMMY, client_cert=tuple(map(str, files)))
    assert len((await with_certificate("list_queues"))["QueueUrls"]) == 1


async def test_revoking_a_key_or_a_right_ends_only_its_long_polls(cluster, root):
    keys = [await new_key(root, name, "admin", "polled") for name in ("keyless", "denied", "kept")]
    clients = [sdk(cluster, key, 2) for key in keys]
    url = (await clients[0]("create_queue", QueueName="polled"))["QueueUrl"]
    keyless, denied, kept = (
        asyncio.create_task(client("receive_message", QueueUrl=url, WaitTimeSeconds=20))
        for client in clients
    )
    await until_calls(cluster, 2, 3)
    await root.revoke_token(keys[0][0])
    await root.revoke("denied", "admin", topic="polled")
    with fails("ServiceUnavailable"):  # An SDK would try again, perhaps with a new key.
        await keyless
    with fails("InvalidClientTokenId"):
        await clients[0]("receive_message", QueueUrl=url)
    with fails("AccessDenied"):
        await denied
    await clients[2]("send_message", QueueUrl=url, MessageBody="still served")
    assert (await kept)["Messages"][0]["Body"] == "still served"


async def test_quotas_throttle(cluster, root):
    key = await new_key(root, "metered", "admin", "metered")
    await root.set_quota(
        principal="metered", produce_bytes_per_s=100, consume_bytes_per_s=100, connections_max=1
    )
    user = sdk(cluster, key)
    url = (await user("create_queue", QueueName="metered"))["QueueUrl"]
    poll = asyncio.create_task(user("receive_message", QueueUrl=url, WaitTimeSeconds=20))
    await until_calls(cluster, 1, 1)
    with fails("RequestThrottled"):
        await user("list_queues")
    sender = sdk(cluster, key, 2)
    await sender("send_message", QueueUrl=url, MessageBody="x" * 50_000)
    assert len((await poll)["Messages"]) == 1
    with fails("RequestThrottled"):
        await sender("send_message", QueueUrl=url, MessageBody="x")
    with fails("RequestThrottled"):
        await user("receive_message", QueueUrl=url)


async def test_permissive_mode_takes_dummy_keys_for_none_and_verifies_real_ones():
    async with LocalCluster(1, sqs=True, settings={"auth_mode": "permissive"}) as cluster:

        async def cli(*arguments):
            ended = await quorumq(cluster, "--output=json", *arguments)
            assert ended.code == 0, ended
            return json.loads(ended.out or "null")

        await cli("user", "create", "ada")
        created = await cli("token", "create", "ada", "--access-key")
        (listed,) = await cli("token", "list")
        assert (listed["kind"], "secret" in listed) == ("access key", False)
        await sdk(cluster, DUMMY)("create_queue", QueueName="open")
        ada = sdk(cluster, (created["token_id"], created["secret"]))
        with fails("AccessDenied"):
            await ada("get_queue_url", QueueName="open")
        with fails("SignatureDoesNotMatch"):
            await sdk(cluster, (created["token_id"], "wrong"))("list_queues")
        await cli("token", "revoke", created["token_id"])
        with fails("InvalidClientTokenId"):
            await ada("list_queues")


async def test_an_access_key_signs_for_a_restored_cluster(cluster, root, tmp_path):
    await root.create_user("restored")
    created = await root.create_token("restored", access_key=True)
    async with connect(cluster.servers, **cluster.client_options) as client:
        await create(client, tmp_path)
    async with LocalCluster(1, sqs=True, secure=True) as new:
        async with connect(new.servers, **new.client_options) as client:
            await restore(client, tmp_path)
        assert "QueueUrls" not in await sdk(new, (created.token.token_id, created.secret))(
            "list_queues"
        )
        with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
            await sdk(new, (created.token.token_id, "wrong"))("list_queues")
