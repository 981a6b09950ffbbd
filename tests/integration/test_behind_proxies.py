"""Runs a node as a load balancer needs it: with real addresses, and with delayed readiness."""

import asyncio
import contextlib
import json
import ssl

import aiohttp
import grpc
import pika
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError

from node.local_cluster import LocalCluster
from node.protocols.amqp10.frames import SASL_FRAME, SASL_HEADER, frame
from node.protocols.amqp10.performatives import SaslInit, SaslOutcome
from quorumq.v1 import security_pb2, security_pb2_grpc
from tests.integration.watching import until_logged
from tests.unit.protocols.test_proxies import V1, v2

pytestmark = pytest.mark.longer


@contextlib.asynccontextmanager
async def balancer(endpoint, header):
    """Yields the port of a TCP proxy that sends `header` first."""

    async def copy(reader, writer):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader, writer):
        node_reader, node_writer = await asyncio.open_connection(*endpoint.split(":"))
        node_writer.write(header)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


class RejectedClients:
    """Fails to log in through each protocol, which leaves the address in the audit log."""

    def __init__(self, cluster):
        self.ca_file = cluster.tls.ca_file if cluster.secure else None
        self.trust = self.ca_file and ssl.create_default_context(cafile=self.ca_file)

    async def grpc(self, port, headers):
        address, options = f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]
        if self.ca_file:
            credentials = grpc.ssl_channel_credentials(self.ca_file.read_bytes())
            channel = grpc.aio.secure_channel(address, credentials, options)
        else:
            channel = grpc.aio.insecure_channel(address, options)
        async with channel:
            call = security_pb2_grpc.SecurityServiceStub(channel).WhoAmI
            with pytest.raises(grpc.aio.AioRpcError, match="UNAUTHENTICATED"):
                await call(security_pb2.WhoAmIRequest(), metadata=tuple(headers.items()))

    async def http(self, port, headers, path="api/v1/security/WhoAmI"):
        url = f"http{'s' if self.trust else ''}://127.0.0.1:{port}/{path}"
        options = {"json": {}, "headers": headers, "ssl": self.trust or False}
        async with aiohttp.request("POST", url, **options) as response:
            assert response.status in (400, 401, 403)

    async def sqs(self, port, headers):
        await self.http(port, headers, "?Action=ListQueues")

    async def amqp(self, port, _headers):
        tls = self.trust and pika.SSLOptions(self.trust, "127.0.0.1")
        parameters = pika.ConnectionParameters("127.0.0.1", port, ssl_options=tls)
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            await asyncio.to_thread(pika.BlockingConnection, parameters)

    async def amqp10(self, port, _headers):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=self.trust)
        init = SaslInit(mechanism="PLAIN", initial_response=b"\0nobody\0wrong")
        with contextlib.closing(writer):
            writer.write(SASL_HEADER + frame(0, init.encode(), SASL_FRAME))
            assert (await reader.read()).endswith(SaslOutcome(code=1).encode())

    async def kafka(self, port, _headers):
        producer = AIOKafkaProducer(
            bootstrap_servers=f"127.0.0.1:{port}",
            security_protocol="SASL_SSL" if self.trust else "SASL_PLAINTEXT",
            ssl_context=self.trust,
            sasl_plain_username="nobody",
            sasl_plain_password="wrong",
        )
        with pytest.raises(KafkaError):
            await producer.start()
        await producer.stop()


@pytest.mark.parametrize("secure", [False, True], ids=["plaintext", "tls"])
async def test_the_audit_log_has_the_address_of_the_client(tmp_path, secure):
    settings = {
        "auth_mode": "required",
        "audit_file": (audit := tmp_path / "audit"),
        "proxy_protocol_networks": "127.0.0.1",
        "proxy_protocol_optional": "true",
        "trusted_proxies": "192.0.2.1",
    }
    ports = dict.fromkeys(("http", "sqs", "kafka", "amqp"), True)
    async with LocalCluster(1, secure=secure, settings=settings, **ports) as cluster:
        clients, forwarded = RejectedClients(cluster), {"x-forwarded-for": "198.51.100.7"}
        for name in ("grpc", *ports, "amqp10"):
            listener = name.removesuffix("10")
            endpoint = cluster.nodes[1].settings[f"{listener}_listen".removeprefix("grpc_")]
            via_proxy = "192.0.2.1" if listener in ("kafka", "amqp") else "198.51.100.7"
            for header, host in ((V1, via_proxy), (v2("2001:db8::1"), "2001:db8::1")):
                known = audit.stat().st_size
                async with balancer(endpoint, header) as port:
                    await getattr(clients, name)(port, forwarded)
                await until_logged(audit, f'"{host}"', start=known)
                entries = map(json.loads, audit.read_bytes()[known:].splitlines())
                assert {entry["host"] for entry in entries} == {host}, name


async def test_a_node_serves_before_it_is_ready_and_after_it_is_told_to_stop():
    async def status(url):
        with contextlib.suppress(aiohttp.ClientConnectionError):
            async with aiohttp.request("GET", url) as response:
                return response.status

    async def until(url, expected):
        while await status(url) != expected:  # noqa: ASYNC110 (it polls another process)
            await asyncio.sleep(0.02)

    settings = {"ready_delay_ms": "1s", "shutdown_delay_ms": "1h"}
    cluster = LocalCluster(1, http=True, settings=settings)
    node, now = cluster.nodes[1], asyncio.get_running_loop().time
    readiness = f"http://{node.metrics_endpoint}/readyz"
    api = f"{node.http_url.rstrip('/')}/api/v1/session"
    node.start()
    try:
        closed_at = now()
        while (asked_at := now()) and await status(api) is None:
            closed_at = asked_at
            await asyncio.sleep(0.02)
        await until(readiness, 200)
        assert now() - closed_at >= 1
        node.terminate()
        await until(readiness, 503)
        await asyncio.sleep(0.5)  # Without the delay, the ports close well within this time.
        assert await status(api) == 200
    finally:
        node.kill()
        await cluster.close()
