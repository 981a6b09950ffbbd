"""Connects boto3 to the nodes of a local cluster, and has the steps that tests share."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
import botocore.session
from botocore.config import Config

from node.local_cluster import LocalCluster
from quorumq import connect

FOLDER = Path(__file__).parent
REGION = "us-east-1"
DUMMY_KEY = ("dummy", "dummy")
_QUERY_MODEL = FOLDER / "build" / "query-model"
_PATIENCE_S = 30
_COUNTS = [f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed")]


@cache
def _session(protocol: str) -> boto3.Session:
    core = botocore.session.get_session()
    if protocol == "query":
        assert _QUERY_MODEL.exists(), "run `make -C tests/sqs programs` first"
        core.get_component("data_loader").search_paths.insert(0, str(_QUERY_MODEL))
    return boto3.Session(botocore_session=core, region_name=REGION)


def sqs_clients(
    cluster: LocalCluster,
    *,
    service: str = "sqs",
    protocol: str = "json",
    key: tuple[str, str] = DUMMY_KEY,
    attempts: int = 1,
) -> list[Any]:
    """Returns a client of each node. By default they do not retry, which could hide errors."""
    config = Config(retries={"mode": "standard", "total_max_attempts": attempts}, proxies={})
    clients = []
    for node in cluster.nodes.values():
        assert urlsplit(node.sqs_url).hostname == "127.0.0.1"
        client = _session(protocol).client(
            service,
            endpoint_url=node.sqs_url,
            aws_access_key_id=key[0],
            aws_secret_access_key=key[1],
            verify=cluster.client_options.get("ca_file"),
            config=config,
        )
        assert service != "sqs" or client.meta.service_model.resolved_protocol == protocol
        clients.append(client)
    return clients


async def access_key(cluster: LocalCluster, user: str, action: str, topic: str) -> tuple[str, str]:
    async with await connect(cluster.servers, **cluster.client_options) as root:
        await root.security.create_user(user)
        await root.security.grant(user, action, topic=topic)
        created = await root.security.create_token(user, access_key=True)
    return created.token.token_id, created.secret


def create(sqs: Any, name: str, **attributes: object) -> str:
    """Creates a queue, which is a FIFO queue if its name says so, and returns its URL."""
    if name.endswith(".fifo"):
        attributes["FifoQueue"] = "true"
    texts = {attribute: str(value) for attribute, value in attributes.items()}
    return sqs.create_queue(QueueName=name, Attributes=texts)["QueueUrl"]


def send(sqs: Any, url: str, *texts: str, **fields: object) -> list[dict[str, Any]]:
    """Sends the messages in batches and returns the result of each."""
    results = []
    for first in range(0, len(texts), 10):
        entries = [
            {"Id": str(number), "MessageBody": text, **fields}
            for number, text in enumerate(texts[first : first + 10])
        ]
        response = sqs.send_message_batch(QueueUrl=url, Entries=entries)
        assert not response.get("Failed")
        results += sorted(response["Successful"], key=lambda result: result["Id"])
    return results


def poll(sqs: Any, url: str, count: int = 10, **fields: object) -> list[dict[str, Any]]:
    """Returns the messages of one request, with all their attributes."""
    response = sqs.receive_message(
        QueueUrl=url,
        MaxNumberOfMessages=count,
        AttributeNames=["All"],
        MessageAttributeNames=["All"],
        **fields,
    )
    return response.get("Messages", [])


def receive(sqs: Any, url: str, count: int, **fields: object) -> list[dict[str, Any]]:
    """Waits for exactly `count` messages."""
    messages: list[dict[str, Any]] = []
    while len(messages) < count:
        found = poll(sqs, url, min(10, count - len(messages)), WaitTimeSeconds=20, **fields)
        assert found, f"received {len(messages)} of {count} messages"
        messages += found
    return messages


def delete(sqs: Any, url: str, *messages: dict[str, Any]) -> None:
    entries = [{"Id": str(n), "ReceiptHandle": m["ReceiptHandle"]} for n, m in enumerate(messages)]
    assert not sqs.delete_message_batch(QueueUrl=url, Entries=entries).get("Failed")


def release(sqs: Any, url: str, message: dict[str, Any]) -> None:
    sqs.change_message_visibility(
        QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0
    )


def bodies(messages: list[dict[str, Any]]) -> list[str]:
    return [message["Body"] for message in messages]


def attributes_of(sqs: Any, url: str) -> dict[str, str]:
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]


def counts(sqs: Any, url: str) -> tuple[int, ...]:
    """Returns the numbers of visible, received and delayed messages."""
    attributes = attributes_of(sqs, url)
    return tuple(int(attributes[name]) for name in _COUNTS)


def eventually(read: Callable[[], object], expected: object) -> None:
    deadline = time.monotonic() + _PATIENCE_S
    while (found := read()) != expected:
        assert time.monotonic() < deadline, f"{found!r} did not become {expected!r}"
        time.sleep(0.05)
