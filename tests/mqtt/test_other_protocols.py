"""Connects devices to Kafka and AMQP clients, and administers MQTT from the command line."""

import asyncio

import pika
from kafka import KafkaConsumer, KafkaProducer

from node.cli.framework import failures
from tests.integration.command import quorumq
from tests.mqtt.device import PATIENCE_S


async def test_kafka_clients_read_and_reach_devices_through_one_mapping(
    cluster, client, device, name
):
    await client.admin.create_topic(name, partitions=3)
    mapped = await quorumq(cluster, "mqtt", "map", f"{name}/#", "--topic", name)
    assert mapped.code == failures.OK, mapped

    def talk():
        sensor = device(cluster.nodes[2].mqtt_url, name, persistent=True)
        sensor.subscribe(f"{name}/+/set")
        sensor.publish(f"{name}/7/heat", b"20", b"21", UserProperty=("unit", "C"))
        servers = cluster.nodes[1].kafka_endpoint
        consumer = KafkaConsumer(
            name,
            bootstrap_servers=servers,
            auto_offset_reset="earliest",
            consumer_timeout_ms=PATIENCE_S * 1000,
        )
        for value in (b"20", b"21"):
            record = next(consumer)
            assert (record.key, record.value) == (f"{name}/7/heat".encode(), value)
            assert ("unit", b"C") in record.headers
        consumer.close()
        producer = KafkaProducer(bootstrap_servers=servers)
        producer.send(name, b"off", f"{name}/7/set".encode(), [("by", b"me")]).get(PATIENCE_S)
        producer.close()
        (command,) = sensor.take()
        assert (command.topic, command.payload) == (f"{name}/7/set", b"off")
        assert command.properties.UserProperty == [("by", "me")]

    await asyncio.to_thread(talk)
    assert f"topic {name}" in (await quorumq(cluster, "mqtt", "mappings")).out
    for code in (failures.OK, failures.NOT_FOUND):
        assert (
            await quorumq(cluster, "mqtt", "unmap", f"{name}/#", "--topic", name, "--yes")
        ).code == code


async def test_amqp_clients_read_and_reach_devices_through_one_mapping(
    cluster, client, device, name
):
    await client.mqtt.set_mapping(f"{name}/#", exchange="amq.topic", swap_dots=True)

    def talk():
        sensor = device(cluster.nodes[2].mqtt_url, name, version=4)
        sensor.subscribe(f"{name}/+/set")
        with pika.BlockingConnection(pika.URLParameters(cluster.nodes[3].amqp_url)) as connection:
            channel = connection.channel()
            channel.queue_declare(name, durable=True)
            channel.queue_bind(name, "amq.topic", f"{name}.*.heat")
            sensor.publish(f"{name}/7/heat", b"20")
            method, _, body = next(channel.consume(name, inactivity_timeout=PATIENCE_S))
            assert (method.exchange, method.routing_key) == ("amq.topic", f"{name}.7.heat")
            assert body == b"20"
            channel.confirm_delivery()
            channel.basic_publish("amq.topic", f"{name}.7.set", b"off", mandatory=True)
        assert [(one.topic, one.payload) for one in sensor.take()] == [(f"{name}/7/set", b"off")]

    await asyncio.to_thread(talk)


async def test_the_command_line_lists_and_deletes_sessions_and_retained_messages(
    cluster, device, name
):
    def leave_behind():
        sensor = device(cluster.nodes[2].mqtt_url, name, persistent=True)
        sensor.subscribe(f"{name}/in")
        sensor.close()
        sender = device(cluster.nodes[3].mqtt_url)
        sender.publish(f"{name}/in", b"1", b"\xff" * 100, retain=True)

    await asyncio.to_thread(leave_behind)
    listing, one, retained = await asyncio.gather(
        quorumq(cluster, "mqtt", "sessions", "--prefix", name),
        quorumq(cluster, "mqtt", "session", name, "-o", "json"),
        quorumq(cluster, "mqtt", "retained", f"{name}/#"),
    )
    assert f"{name}/in" in listing.out, listing
    assert one.json["ready_messages"] == 2, one
    assert "base64:////" in retained.out, retained
    session, messages = await asyncio.gather(
        quorumq(cluster, "mqtt", "delete-session", name, "--yes"),
        quorumq(cluster, "mqtt", "delete-retained", f"{name}/#", "--yes", "-o", "json"),
    )
    assert (session.code, messages.json["deleted_count"]) == (failures.OK, 1)
    shown, deleted = await asyncio.gather(
        quorumq(cluster, "mqtt", "session", name),
        quorumq(cluster, "mqtt", "delete-session", name, "--yes"),
    )
    assert (shown.code, deleted.code) == (failures.NOT_FOUND, failures.NOT_FOUND)
    assert shown.err.startswith(f"{deleted.err.rstrip()}; anonymous deleted it at ")
