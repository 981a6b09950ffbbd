"""Uses one topic through three protocols.

A Kafka producer writes orders. An SQS worker charges for them, and an order that keeps failing
becomes a dead letter. A native reader then replays all of them over gRPC.

    pip install confluent-kafka boto3
    quorumq dev --kafka
    python orders.py
"""

from __future__ import annotations

import argparse
import json
import uuid
from typing import TYPE_CHECKING

import boto3
from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

import quorumq

if TYPE_CHECKING:
    from types_boto3_sqs import SQSClient

TOPIC = f"example-orders-{uuid.uuid4().hex[:8]}"
ORDERS = [("customer-7", "2 teapots"), ("customer-8", "0 kettles"), ("customer-7", "5 cups")]
ATTEMPTS = 3


def create_topic(bootstrap: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic(TOPIC, num_partitions=1)])[TOPIC].result()


def create_queues(sqs: SQSClient) -> tuple[str, str]:
    """Returns the URLs of the queue and of its dead-letter queue.

    A queue with the name of an existing topic delivers that topic's new records. Deleting a
    message then leaves the record in the topic.
    """
    dead = sqs.create_queue(QueueName=f"{TOPIC}-dead")["QueueUrl"]
    attributes = sqs.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]
    policy = {"deadLetterTargetArn": attributes["QueueArn"], "maxReceiveCount": ATTEMPTS}
    queue = sqs.create_queue(QueueName=TOPIC, Attributes={"RedrivePolicy": json.dumps(policy)})
    return queue["QueueUrl"], dead


def produce(bootstrap: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    offsets = []

    def delivered(error: KafkaError | None, message: Message) -> None:
        if error:
            raise KafkaException(error)
        offsets.append(message.offset())

    for customer, order in ORDERS:
        producer.produce(TOPIC, key=customer, value=order, on_delivery=delivered)
    producer.flush()
    print("Kafka stored offsets", offsets)


def work(sqs: SQSClient, queue: str, dead: str) -> None:
    charged: list[str] = []
    given_up: list[str] = []
    while len(charged) + len(given_up) < len(ORDERS):
        for message in sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=1).get("Messages", []):
            receipt = message["ReceiptHandle"]
            if message["Body"].startswith("0 "):  # There is nothing to charge, so it fails.
                sqs.change_message_visibility(
                    QueueUrl=queue, ReceiptHandle=receipt, VisibilityTimeout=0
                )
            else:
                charged.append(message["Body"])
                sqs.delete_message(QueueUrl=queue, ReceiptHandle=receipt)
        for message in sqs.receive_message(QueueUrl=dead).get("Messages", []):
            given_up.append(message["Body"])
    print("SQS charged", sorted(charged))
    for order in given_up:
        print("SQS gave up on", repr(order))


def replay(servers: str) -> None:
    with (
        quorumq.blocking.connect(servers) as client,
        client.reader(TOPIC, start="earliest", follow=False) as reader,
    ):
        for record in reader:
            customer, order = (record.key or b"").decode(), (record.value or b"").decode()
            print(f"gRPC replays {record.offset}: {customer} ordered {order}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Uses one topic through three protocols.")
    parser.add_argument("--kafka", default="127.0.0.1:9092")
    parser.add_argument("--sqs", default="http://127.0.0.1:9460")
    parser.add_argument("--grpc", default="127.0.0.1:9400")
    addresses = parser.parse_args()
    sqs = boto3.client(
        "sqs",
        endpoint_url=addresses.sqs,
        region_name="us-east-1",
        aws_access_key_id="dummy",
        aws_secret_access_key="dummy",
    )
    create_topic(addresses.kafka)
    queue, dead = create_queues(sqs)
    produce(addresses.kafka)
    work(sqs, queue, dead)
    replay(addresses.grpc)


if __name__ == "__main__":
    main()
