"""Sends the last of some messages with each protocol, receives them all, and prints that as JSON.

    python -m tests.operations.every_protocol HOST PORT_OFFSET KAFKA_PORT MESSAGE...

It is a program so that it can run in another network namespace.
"""

import asyncio
import json
import queue
import socket
import sys
from urllib.request import urlopen

import aiohttp
import boto3
import confluent_kafka
import pika
import redis
import stomp
from paho.mqtt import publish, subscribe

import quorumq

TIMEOUT_S = 60


def native(host, port, messages):
    with quorumq.blocking.connect(f"{host}:{port}") as client:
        client.admin.create_topic("native")
        client.send("native", messages[-1].encode())
        return {
            "native": [record.value.decode() for record in client.reader("native", follow=False)],
            "native addresses": [node.client_endpoint for node in client.admin.metadata().nodes],
        }


def console(host, port, _messages):
    with urlopen(f"http://{host}:{port}/", timeout=TIMEOUT_S) as page:
        assert page.read().lower().startswith(b"<!doctype html>")
    return {}


def kafka(host, port, messages):
    servers = {"bootstrap.servers": f"{host}:{port}"}
    producer = confluent_kafka.Producer(servers)
    producer.produce("kafka", messages[-1])
    assert producer.flush(TIMEOUT_S) == 0
    brokers = producer.list_topics(timeout=TIMEOUT_S).brokers.values()
    group = {"group.id": messages[-1], "group.protocol": "consumer"}
    consumer = confluent_kafka.Consumer(servers | group | {"auto.offset.reset": "earliest"})
    consumer.subscribe(["kafka"])
    values = []
    while len(values) < len(messages):
        values.append(consumer.poll(TIMEOUT_S).value().decode())
    consumer.close()
    return {"kafka": values, "kafka brokers": sorted(f"{one.host}:{one.port}" for one in brokers)}


def sqs(host, port, messages):
    client = boto3.client(
        "sqs",
        endpoint_url=f"http://{host}:{port}",
        region_name="us-east-1",
        aws_access_key_id="dummy",
        aws_secret_access_key="dummy",
    )
    url = client.create_queue(QueueName="sqs")["QueueUrl"]
    assert url.startswith(f"http://{host}:{port}/")
    client.send_message(QueueUrl=url, MessageBody=messages[-1])
    bodies = set()
    while len(bodies) < len(messages):
        answer = client.receive_message(
            QueueUrl=url, MaxNumberOfMessages=10, VisibilityTimeout=0, WaitTimeSeconds=20
        )
        bodies.update(one["Body"] for one in answer["Messages"])
    return {"sqs": sorted(bodies)}


def amqp(host, port, messages):
    assert first_reply(host, port, b"AMQP\3\1\0\0").startswith(b"AMQP\3\1\0\0")  # version 1.0
    with pika.BlockingConnection(pika.ConnectionParameters(host, port)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("amqp", durable=True)
        channel.basic_publish("", "amqp", messages[-1])
        deliveries = channel.consume("amqp", inactivity_timeout=TIMEOUT_S)
        bodies = []
        while len(bodies) < len(messages):
            _, _, body = next(deliveries)
            bodies.append(body.decode())
    return {"amqp": sorted(bodies)}


def redis_streams(host, port, messages):
    with redis.Redis(host, port, decode_responses=True) as client:
        client.xadd("redis", {"text": messages[-1]})
        return {"redis": [fields["text"] for _, fields in client.xrange("redis")]}


def stomp_over_tcp(host, port, messages):
    received = queue.Queue()
    listener = stomp.ConnectionListener()
    listener.on_message = received.put
    connection = stomp.Connection12([(host, port)])
    connection.set_listener("", listener)
    connection.connect(wait=True)
    connection.send("/queue/stomp", messages[-1], headers={"persistent": "true"})
    connection.subscribe("/queue/stomp", "1", ack="client-individual")
    bodies = []
    while len(bodies) < len(messages):
        bodies.append(received.get(timeout=TIMEOUT_S).body)
    connection.disconnect()
    return {"stomp": sorted(bodies)}


def stomp_over_websocket(host, port, _messages):
    async def log_in():
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(f"ws://{host}:{port}", protocols=["v12.stomp"]) as connection,
        ):
            await connection.send_str("CONNECT\naccept-version:1.2\nhost:localhost\n\n\0")
            return await connection.receive_str()

    assert asyncio.run(log_in()).startswith("CONNECTED\n")
    return {}


def openwire(host, port, _messages):
    wire_format = b"\0\0\0\x0e\x01ActiveMQ\0\0\0\x0c\0"  # version 12, without options
    assert b"ActiveMQ" in first_reply(host, port, wire_format)
    return {}


def mqtt(host, port, messages):
    publish.single("mqtt", messages[-1], qos=1, retain=True, hostname=host, port=port)
    return {}


def mqtt_over_websocket(host, port, messages):
    """Reads the message that `mqtt` has just retained."""
    found = subscribe.simple("mqtt", hostname=host, port=port, transport="websockets")
    assert found.payload.decode() == messages[-1]
    return {}


def first_reply(host, port, request):
    with socket.create_connection((host, port), timeout=TIMEOUT_S) as connection:
        connection.sendall(request)
        return connection.recv(1024)


CLIENTS = {
    9400: native,
    9480: console,
    9460: sqs,
    5672: amqp,
    6379: redis_streams,
    61613: stomp_over_tcp,
    61614: stomp_over_websocket,
    61616: openwire,
    1883: mqtt,
    8083: mqtt_over_websocket,
}


def main(host, port_offset, kafka_port, *messages):
    found = kafka(host, int(kafka_port), messages)
    for port, client in CLIENTS.items():
        found |= client(host, port + int(port_offset), messages)
    print(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
