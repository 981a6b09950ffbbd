"""Runs boto3, tomodachi and kombu against SNS topics on three nodes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from contextlib import ExitStack

import boto3
import kombu
import pytest
from botocore.exceptions import ClientError

from tests.integration.command import quorumq
from tests.sqs.nodes import (
    FOLDER,
    REGION,
    access_key,
    attributes_of,
    bodies,
    counts,
    create,
    receive,
    sqs_clients,
)

TEXT = '<a href="x">&amp; ü 😀\r\n\t+%20</a>'


@pytest.fixture
def sns(cluster):
    """A client that knows only the environment."""
    client = boto3.Session().client("sns")
    assert client.meta.endpoint_url == cluster.nodes[1].sqs_url
    return client


def subscribe(sns, sqs, topic, url, **attributes):
    endpoint = attributes_of(sqs, url)["QueueArn"]
    response = sns.subscribe(
        TopicArn=topic, Protocol="sqs", Endpoint=endpoint, Attributes=attributes
    )
    return response["SubscriptionArn"]


def test_a_provisioning_tool_reads_back_what_it_has_set(cluster, sns, nodes, name) -> None:
    account = sqs_clients(cluster, service="sts")[0].get_caller_identity()["Account"]
    tags = [{"Key": "team", "Value": "a b"}]
    wanted = {"Name": name, "Attributes": {"DisplayName": "<&> ü"}, "Tags": tags}
    topic = sns.create_topic(**wanted)["TopicArn"]
    assert topic == f"arn:aws:sns:{REGION}:{account}:{name}"
    url = create(nodes[0], name)
    attributes = {"RawMessageDelivery": "true", "FilterPolicy": '{"a":["<&>"]}'}
    subscription = subscribe(sns, nodes[0], topic, url, **attributes)

    other = sqs_clients(cluster, service="sns")[1]
    assert other.create_topic(**wanted)["TopicArn"] == topic
    assert subscribe(other, nodes[1], topic, url, **attributes) == subscription
    assert other.get_topic_attributes(TopicArn=topic)["Attributes"]["DisplayName"] == "<&> ü"
    assert other.list_tags_for_resource(ResourceArn=topic)["Tags"] == tags
    found = other.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"]
    assert found.items() >= (attributes | {"PendingConfirmation": "false"}).items()
    assert {"TopicArn": topic} in other.get_paginator("list_topics").paginate().search("Topics")
    (listed,) = other.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert listed["SubscriptionArn"] == subscription

    with pytest.raises(sns.exceptions.InvalidParameterException, match="already exists"):
        subscribe(sns, nodes[0], topic, url, RawMessageDelivery="false")
    with pytest.raises(sns.exceptions.InvalidParameterException, match="sqs"):
        sns.subscribe(TopicArn=topic, Protocol="email", Endpoint="nobody@example.invalid")
    sns.unsubscribe(SubscriptionArn=subscription)
    with pytest.raises(other.exceptions.NotFoundException):
        other.get_subscription_attributes(SubscriptionArn=subscription)
    sns.delete_topic(TopicArn=topic)
    with pytest.raises(other.exceptions.NotFoundException):
        other.get_topic_attributes(TopicArn=topic)


def test_a_message_keeps_its_text_and_attributes_in_both_forms(sns, nodes, name) -> None:
    topic = sns.create_topic(Name=name)["TopicArn"]
    wrapped, raw = create(nodes[0], f"{name}-wrapped"), create(nodes[0], f"{name}-raw")
    subscribe(sns, nodes[0], topic, wrapped)
    subscribe(sns, nodes[0], topic, raw, RawMessageDelivery="true")
    attributes = {
        "price": {"DataType": "Number", "StringValue": "12.5"},
        "sizes": {"DataType": "String.Array", "StringValue": '["s", 1]'},
        "image": {"DataType": "Binary", "BinaryValue": b"\x00\xff\n"},
        "x-quorumq-exchange": {"DataType": "String", "StringValue": "a header of the broker"},
    }
    sent = sns.publish(TopicArn=topic, Message=TEXT, Subject="<&>", MessageAttributes=attributes)

    (message,) = receive(nodes[1], raw, 1)
    assert (message["Body"], message["MessageAttributes"]) == (TEXT, attributes)
    (message,) = receive(nodes[2], wrapped, 1)
    assert "MessageAttributes" not in message
    expected = {
        "Type": "Notification",
        "MessageId": sent["MessageId"],
        "TopicArn": topic,
        "Subject": "<&>",
        "Message": TEXT,
        "MessageAttributes": {
            "price": {"Type": "Number", "Value": "12.5"},
            "sizes": {"Type": "String.Array", "Value": '["s", 1]'},
            "image": {"Type": "Binary", "Value": "AP8K"},
            "x-quorumq-exchange": {"Type": "String", "Value": "a header of the broker"},
        },
    }
    envelope = json.loads(message["Body"])
    assert {field: envelope[field] for field in expected} == expected


async def test_the_command_line_shows_topics_and_subscriptions(cluster, sns, nodes, name) -> None:
    topic = sns.create_topic(Name=name)["TopicArn"]
    subscribe(sns, nodes[0], topic, create(nodes[0], f"{name}-queue"), RawMessageDelivery="true")
    sns.publish(TopicArn=topic, Message="traced")
    exchanges, bindings, trace = await asyncio.gather(
        quorumq(cluster, "exchange", "list", "--prefix", name),
        quorumq(cluster, "binding", "list", name),
        quorumq(cluster, "trace", f"{name}-queue", "0:0"),
    )
    assert "sns-topic" in exchanges.out
    assert "x-sns-RawMessageDelivery=true" in bindings.out
    assert f"SNS topic    {name}" in trace.out


async def test_a_publisher_needs_a_right_only_on_the_topic(secure_cluster, name) -> None:
    owner = await access_key(secure_cluster, f"{name}-owner", "admin", "default/*")
    key = await access_key(secure_cluster, f"{name}-publisher", "produce", f"default/{name}")
    sqs = sqs_clients(secure_cluster, key=owner)[0]
    sns = sqs_clients(secure_cluster, service="sns", key=owner)[0]
    publisher = sqs_clients(secure_cluster, service="sns", key=key)[1]
    topic = sns.create_topic(Name=name)["TopicArn"]
    url = create(sqs, f"{name}-queue")
    with pytest.raises(publisher.exceptions.AuthorizationErrorException):
        subscribe(publisher, sqs, topic, url)
    subscription = subscribe(sns, sqs, topic, url, RawMessageDelivery="true")
    found = sns.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"]
    assert found["SubscriptionPrincipal"].endswith(f":user/{name}-owner")

    publisher.publish(TopicArn=topic, Message=TEXT)
    forger = sqs_clients(secure_cluster, service="sns", key=(key[0], "wrong"))[1]
    with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
        forger.publish(TopicArn=topic, Message="forged")
    assert counts(sqs, url) == (1, 0, 0)
    assert bodies(receive(sqs, url, 1)) == [TEXT]


def test_a_tomodachi_service_receives_filtered_and_ordered_messages(cluster, name) -> None:
    packages = FOLDER / "build" / "tomodachi"
    assert packages.exists(), "run `make -C tests/sqs programs` first"
    environment = {**os.environ, "PYTHONPATH": str(packages), "SERVICE_NAME": name}
    command = [sys.executable, "tomodachi_service.py"]
    done = subprocess.run(
        command, cwd=FOLDER, env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr
    received = json.loads(done.stdout.splitlines()[-1])
    assert sorted(received.pop("all")) == [5, 500]
    assert received == {"large": [500], "steps": ["a", "b", "c", "d"]}


def test_a_fanout_exchange_of_kombu_reaches_every_consumer(cluster, name) -> None:
    exchange = kombu.Exchange(name, type="fanout")
    options = {"supports_fanout": True, "region": REGION, "wait_time_seconds": 1}
    received = []
    with ExitStack() as stack:
        connections = []
        for number in range(2):
            connection = stack.enter_context(kombu.Connection("sqs://", transport_options=options))
            assert connection.default_channel.sqs().meta.endpoint_url == cluster.nodes[1].sqs_url
            queue = kombu.Queue(f"{name}-{number}", exchange)
            stack.enter_context(connection.Consumer(queue, on_message=received.append))
            connections.append(connection)
        connections[0].Producer(exchange=exchange).publish({"text": TEXT})
        for connection in connections:
            connection.drain_events(timeout=30)
            received[-1].ack()
    assert [message.payload for message in received] == [{"text": TEXT}] * 2
