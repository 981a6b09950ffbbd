"""Runs boto3 against three nodes, over the JSON and the Query protocol."""

from __future__ import annotations

import hashlib
import json
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from tests.sqs.nodes import (
    attributes_of,
    bodies,
    counts,
    create,
    delete,
    eventually,
    poll,
    receive,
    release,
    send,
)

pytestmark = pytest.mark.parametrize("protocol", ["json", "query"])

MIB = 1 << 20
ATTRIBUTES = {
    "text": {"DataType": "String", "StringValue": "grün & <blau>"},
    "Price": {"DataType": "Number.euro", "StringValue": "12.5"},
    "image": {"DataType": "Binary.png", "BinaryValue": b"\x00\xff\n"},
    "x-quorumq-exchange": {"DataType": "Binary", "BinaryValue": b"a header of the broker"},
}


def md5_of_attributes(attributes) -> str:
    """Follows the SQS developer guide. boto3 verifies no checksum itself."""

    def sized(data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + data

    digest = hashlib.md5()
    for name, attribute in sorted(attributes.items()):
        digest.update(sized(name.encode()) + sized(attribute["DataType"].encode()))
        if "BinaryValue" in attribute:
            digest.update(b"\x02" + sized(attribute["BinaryValue"]))
        else:
            digest.update(b"\x01" + sized(attribute["StringValue"].encode()))
    return digest.hexdigest()


def test_a_message_is_sent_received_and_deleted_on_three_nodes(nodes, name) -> None:
    first, second, third = nodes
    url, body = create(first, name), '<a b="c">&amp; ü 😀\r\n\t+%20</a> '
    sent = second.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=ATTRIBUTES)
    (message,) = receive(third, url, 1)
    assert (message["Body"], message["MessageAttributes"]) == (body, ATTRIBUTES)
    assert message["MessageId"] == sent["MessageId"]
    assert (
        message["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(body.encode()).hexdigest()
    )
    assert message["MD5OfMessageAttributes"] == md5_of_attributes(ATTRIBUTES)
    assert sent["MD5OfMessageAttributes"] == md5_of_attributes(ATTRIBUTES)
    assert (poll(first, url), counts(second, url)) == ([], (0, 1, 0))
    first.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    assert counts(third, url) == (0, 0, 0)


def test_queues_are_managed_through_any_node(nodes, name) -> None:
    first, second, third = nodes
    url = create(first, name, VisibilityTimeout=7)
    assert url == f"{first.meta.endpoint_url}/123456789012/{name}"
    assert (
        create(second, name, VisibilityTimeout=7)
        == second.get_queue_url(QueueName=name)["QueueUrl"]
    )
    with pytest.raises(third.exceptions.QueueNameExists):
        create(third, name, VisibilityTimeout=8)
    second.set_queue_attributes(QueueUrl=url, Attributes={"DelaySeconds": "3"})
    attributes = attributes_of(third, url)
    assert (attributes["VisibilityTimeout"], attributes["DelaySeconds"]) == ("7", "3")
    assert attributes["QueueArn"] == f"arn:aws:sqs:us-east-1:123456789012:{name}"

    first.tag_queue(QueueUrl=url, Tags={"team": "a&b", "stage": "test"})
    second.untag_queue(QueueUrl=url, TagKeys=["stage"])
    assert third.list_queue_tags(QueueUrl=url)["Tags"] == {"team": "a&b"}

    other = create(second, f"{name}-b")
    pages = first.get_paginator("list_queues").paginate(
        QueueNamePrefix=name, PaginationConfig={"PageSize": 1}
    )
    assert [page["QueueUrls"] for page in pages] == [[url], [f"{url}-b"]]
    third.delete_queue(QueueUrl=other)
    with pytest.raises(first.exceptions.QueueDoesNotExist) as refused:
        first.get_queue_url(QueueName=f"{name}-b")
    assert refused.value.response["Error"]["Code"] == "AWS.SimpleQueueService.NonExistentQueue"


def test_the_visibility_of_one_message_changes_without_that_of_its_neighbours(nodes, name) -> None:
    first, second, third = nodes
    url = create(first, name)
    send(first, url, "released", "extended", "expiring")
    released, extended, expiring = receive(second, url, 3, VisibilityTimeout=600)
    entries = [
        {"Id": "a", "ReceiptHandle": extended["ReceiptHandle"], "VisibilityTimeout": 900},
        {"Id": "b", "ReceiptHandle": expiring["ReceiptHandle"], "VisibilityTimeout": 1},
        {"Id": "c", "ReceiptHandle": "nonsense", "VisibilityTimeout": 1},
    ]
    changed = third.change_message_visibility_batch(QueueUrl=url, Entries=entries)
    assert [(entry["Id"], entry["Code"]) for entry in changed["Failed"]] == [
        ("c", "ReceiptHandleIsInvalid")
    ]
    release(first, url, released)
    again = {message["Body"]: message["Attributes"] for message in receive(third, url, 2)}
    assert sorted(again) == ["expiring", "released"]
    assert again["released"] == released["Attributes"] | {"ApproximateReceiveCount": "2"}
    assert counts(first, url) == (0, 3, 0)


def test_a_long_poll_receives_a_delayed_message_from_another_node(nodes, name) -> None:
    url = create(nodes[0], name)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(receive, nodes[1], url, 1)
        send(nodes[2], url, "later", DelaySeconds=900)
        send(nodes[2], url, "soon", DelaySeconds=1)
        (message,) = waiting.result()
    times = message["Attributes"]
    assert message["Body"] == "soon"
    assert int(times["ApproximateFirstReceiveTimestamp"]) - int(times["SentTimestamp"]) >= 990
    assert counts(nodes[0], url) == (0, 1, 1)


def test_a_purge_removes_visible_received_and_delayed_messages(nodes, name) -> None:
    url = create(nodes[0], name)
    send(nodes[0], url, "received", "visible")
    send(nodes[0], url, "delayed", DelaySeconds=900)
    receive(nodes[1], url, 1)
    nodes[2].purge_queue(QueueUrl=url)
    assert counts(nodes[0], url) == (0, 0, 0)
    send(nodes[1], url, "new")
    assert bodies(receive(nodes[2], url, 1)) == ["new"]


def test_bodies_reach_one_mebibyte(nodes, name) -> None:
    url = create(nodes[0], name)
    # Both protocols escape the second body to three times its size.
    large = ["x" * MIB, "😀" * (MIB // 4), "<" * MIB, "y" * MIB, "z" * MIB]
    for body in large:
        nodes[0].send_message(QueueUrl=url, MessageBody=body)
    with pytest.raises(ClientError, match="InvalidParameterValue"):
        nodes[1].send_message(QueueUrl=url, MessageBody="x" * (MIB + 1))
    with pytest.raises(nodes[1].exceptions.BatchRequestTooLong):
        send(nodes[1], url, "x" * (MIB // 2), "x" * (MIB // 2 + 1))
    messages = receive(nodes[2], url, len(large))
    assert set(bodies(messages)) == set(large)
    delete(nodes[1], url, *messages)
    assert counts(nodes[0], url) == (0, 0, 0)


def test_a_fifo_queue_deduplicates_and_blocks_a_group(nodes, name) -> None:
    first, second, third = nodes
    url = create(first, f"{name}.fifo", ContentBasedDeduplication="true")
    sent = send(first, url, "a1", "a2", "a3", MessageGroupId="a")
    repeated = send(second, url, "a1", "a2", "a3", MessageGroupId="a")
    numbers = [int(result["SequenceNumber"]) for result in sent]
    assert numbers == sorted(set(numbers)) == [int(result["SequenceNumber"]) for result in repeated]

    run = poll(third, url, 2, ReceiveRequestAttemptId="attempt")
    assert bodies(run) == ["a1", "a2"]
    assert poll(first, url, 2, ReceiveRequestAttemptId="attempt") == run
    send(third, url, "b1", MessageGroupId="b")
    assert bodies(poll(second, url)) == ["b1"]
    delete(second, url, run[0])
    assert poll(first, url) == []
    release(first, url, run[1])
    rest = receive(second, url, 2)
    assert bodies(rest) == ["a2", "a3"]
    delete(third, url, *rest)
    send(third, url, "a1", MessageGroupId="a")  # The deduplication id outlives its message.
    assert counts(first, url) == (0, 1, 0)


def test_a_quiet_tenant_does_not_wait_behind_a_noisy_one(nodes, name) -> None:
    url = create(nodes[0], name)
    send(nodes[0], url, *["noise"] * 200, MessageGroupId="noisy")
    assert len(receive(nodes[1], url, 30)) == 30  # Unlike on a FIFO queue, nothing is blocked.
    send(nodes[1], url, "signal", MessageGroupId="quiet")
    groups = [message["Attributes"]["MessageGroupId"] for message in receive(nodes[2], url, 20)]
    assert "quiet" in groups


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_dead_letters_are_moved_back_to_their_queue(nodes, name, suffix) -> None:
    first, second, third = nodes
    dead = create(first, f"{name}-dead{suffix}")
    arn = attributes_of(first, dead)["QueueArn"]
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2})
    url = create(first, name + suffix, RedrivePolicy=policy)
    assert first.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [url]
    fifo = {"MessageGroupId": "g", "MessageDeduplicationId": "d"} if suffix else {}
    (sent,) = send(first, url, "poison", MessageAttributes=ATTRIBUTES, **fifo)
    for node in (second, third):
        release(first, url, *receive(node, url, 1))
    assert poll(first, url) == []

    (letter,) = receive(second, dead, 1)
    assert (letter["MessageId"], letter["MessageAttributes"]) == (sent["MessageId"], ATTRIBUTES)
    release(third, dead, letter)
    third.start_message_move_task(SourceArn=arn)
    (returned,) = receive(first, url, 1)
    assert (returned["Body"], returned["MessageAttributes"]) == ("poison", ATTRIBUTES)
    assert returned["Attributes"]["ApproximateReceiveCount"] == "1"

    def progress() -> tuple[str, int]:
        (task,) = second.list_message_move_tasks(SourceArn=arn)["Results"]
        return task["Status"], task["ApproximateNumberOfMessagesMoved"]

    eventually(progress, ("COMPLETED", 1))
    assert counts(first, dead) == (0, 0, 0)


def test_a_slow_move_to_another_queue_can_be_cancelled(nodes, name) -> None:
    first, second, third = nodes
    dead, target = create(first, f"{name}-dead"), create(first, f"{name}-target")
    source, destination = (attributes_of(first, url)["QueueArn"] for url in (dead, target))
    create(
        first, name, RedrivePolicy=json.dumps({"deadLetterTargetArn": source, "maxReceiveCount": 1})
    )
    send(first, dead, *map(str, range(100)))
    started = second.start_message_move_task(
        SourceArn=source, DestinationArn=destination, MaxNumberOfMessagesPerSecond=1
    )
    receive(third, target, 1)
    third.cancel_message_move_task(TaskHandle=started["TaskHandle"])
    eventually(
        lambda: first.list_message_move_tasks(SourceArn=source)["Results"][0]["Status"], "CANCELLED"
    )
    eventually(lambda: sum(counts(first, dead)) + sum(counts(first, target)), 100)
    assert counts(first, dead)[0] > 50
