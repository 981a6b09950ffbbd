"""Checks TLS and each kind of credentials through pika, against a real node."""

from __future__ import annotations

import asyncio
import ssl

import pika
import pytest
from pika.credentials import ExternalCredentials, PlainCredentials
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker, ProbableAuthenticationError

from node.local_cluster import LocalCluster
from quorumq import connect

PASSWORD = "correct horse"


def use_queue(node, context, credentials, queue="ada", vhost="/"):
    host, _, port = node.amqp_endpoint.rpartition(":")
    tls = None if context is None else pika.SSLOptions(context, host)
    parameters = pika.ConnectionParameters(
        host, int(port), vhost, credentials=credentials, ssl_options=tls, stack_timeout=60
    )
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.queue_declare(queue)
        channel.basic_publish("", queue, bytes(300_000), pika.BasicProperties(user_id="ada"))
        return len(channel.basic_get(queue, auto_ack=True)[2])


async def test_each_kind_of_credentials_has_the_rights_of_its_user():
    settings = {"amqp_virtual_hosts": "/, shop"}
    async with LocalCluster(1, amqp=True, secure=True, settings=settings) as cluster:
        async with connect(cluster.servers, **cluster.client_options) as root:
            await root.security.create_user("ada", password=PASSWORD)
            await root.security.grant("ada", "admin", topic="ada")
            token = (await root.security.create_token("ada")).secret
        plain, certified = (ssl.create_default_context(cafile=cluster.tls.ca_file) for _ in "12")
        certified.load_cert_chain(*cluster.issue_client_certificate("ada"))
        password = PlainCredentials("ada", PASSWORD)

        def use(*arguments):
            return asyncio.to_thread(use_queue, cluster.nodes[1], *arguments)

        assert await use(plain, password) == 300_000
        assert await use(plain, PlainCredentials("", token)) == 300_000
        assert await use(certified, ExternalCredentials()) == 300_000
        with pytest.raises(ChannelClosedByBroker, match="403"):
            await use(certified, ExternalCredentials(), "other")
        with pytest.raises(AMQPConnectionError, match="vhost shpo not found"):
            await use(plain, password, "ada", "shpo")
        with pytest.raises(ProbableAuthenticationError, match="403"):
            await use(plain, PlainCredentials("guest", "guest"))
        with pytest.raises(AMQPConnectionError):
            await use(None, password)
