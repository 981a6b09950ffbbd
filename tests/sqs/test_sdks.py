"""Runs the test programs of the JavaScript and Go SDKs, and boto3 with TLS and signatures."""

from __future__ import annotations

import os
import subprocess

import pytest
from botocore.exceptions import ClientError

from node.local_cluster import LocalCluster
from tests.sqs.nodes import FOLDER, access_key, counts, create, delete, receive, send, sqs_clients

NODE = ("node", "--test-reporter=tap", "javascript/sdk.test.js")
PROGRAMS = {
    "javascript": (NODE, {"SQS_PACKAGE": "@aws-sdk/client-sqs"}),
    "javascript-query": (NODE, {"SQS_PACKAGE": "sqs-query"}),
    "go": (("build/go-sdk", "-test.v"), {}),
}


def run_program(sdk: str, cluster: LocalCluster, **variables: str) -> int:
    """Returns the number of tests that passed."""
    command, own = PROGRAMS[sdk]
    endpoints = ",".join(node.sqs_url for node in cluster.nodes.values())
    addresses = {"SQS_ENDPOINTS": endpoints, "AWS_ENDPOINT_URL": cluster.nodes[1].sqs_url}
    environment = {**os.environ, **addresses, **own, **variables}
    done = subprocess.run(
        command, cwd=FOLDER, env=environment, capture_output=True, text=True, timeout=90
    )
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    return sum(line.startswith(("ok ", "--- PASS")) and "SKIP" not in line for line in lines)


@pytest.mark.parametrize("sdk", PROGRAMS)
def test_an_sdk_works_with_dummy_keys(cluster, sdk) -> None:
    assert run_program(sdk, cluster) == 5


@pytest.mark.parametrize("sdk", PROGRAMS)
async def test_an_sdk_works_with_tls_and_signatures(secure_cluster, sdk) -> None:
    key_id, secret = await access_key(secure_cluster, sdk, "admin", "default/*")
    ca_file = secure_cluster.client_options["ca_file"]
    passed = run_program(
        sdk,
        secure_cluster,
        AWS_ACCESS_KEY_ID=key_id,
        AWS_SECRET_ACCESS_KEY=secret,
        NODE_EXTRA_CA_CERTS=ca_file,
        SSL_CERT_FILE=ca_file,
        SQS_VERIFIES_SIGNATURES="1",
    )
    assert passed == 6


@pytest.mark.parametrize("protocol", ["json", "query"])
async def test_boto3_has_the_rights_of_its_key(secure_cluster, protocol, name) -> None:
    async def connect_as(action: str, node: int):
        key = await access_key(secure_cluster, f"{name}-{action}", action, f"default/{name}")
        return sqs_clients(secure_cluster, protocol=protocol, key=key)[node]

    owner, sender = await connect_as("admin", 0), await connect_as("produce", 1)
    worker = await connect_as("consume", 2)
    create(owner, name)
    url = sender.get_queue_url(QueueName=name)["QueueUrl"]
    send(sender, url, "a b+ü", "second")
    assert counts(sender, url) == counts(worker, url) == (2, 0, 0)
    delete(worker, url, *receive(worker, url, 1))
    for forbidden in (
        lambda: sender.receive_message(QueueUrl=url),
        lambda: worker.send_message(QueueUrl=url, MessageBody="x"),
        lambda: worker.purge_queue(QueueUrl=url),
        lambda: sender.delete_queue(QueueUrl=url),
        lambda: create(owner, f"{name}-other"),
    ):
        with pytest.raises(ClientError, match="AccessDenied"):
            forbidden()
    with pytest.raises(ClientError, match="InvalidClientTokenId"):
        sqs_clients(secure_cluster, protocol=protocol)[0].purge_queue(QueueUrl=url)
    assert counts(owner, url) == (1, 0, 0)
