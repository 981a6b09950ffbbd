"""A minimal SQS and SNS client. An SDK would use more CPU per request than the cluster that it
measures."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import re
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlencode, urlsplit

from bench.cluster import USER, ClusterFailed
from bench.health import whole
from bench.setup import Setup

_LENGTH = b"\r\ncontent-length:"


class SqsConnection:
    """Sends one request at a time, and signs it if it has an access key."""

    def __init__(
        self,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        host: str,
        access_key: tuple[str, str] | None,
    ) -> None:
        self._reader, self._writer = streams
        self._host = host
        self._access_key = access_key

    async def call(self, operation: str, parameters: Mapping[str, object]) -> Any:
        """Returns the response. Raises ClusterFailed for an error, also that of a batch entry."""
        body = json.dumps(parameters).encode()
        target = f"x-amz-target:AmazonSQS.{operation}"
        text = await self._post(operation, "sqs", "x-amz-json-1.0", body, [target])
        response = json.loads(text or b"{}")
        if response.get("Failed"):
            raise ClusterFailed(f"{operation} failed: {text.decode()}")
        return response

    async def call_sns(self, action: str, parameters: Mapping[str, str]) -> bytes:
        """Returns the XML of the response. Raises ClusterFailed for an error."""
        body = urlencode({"Action": action, "Version": "2010-03-31", **parameters}).encode()
        return await self._post(action, "sns", "x-www-form-urlencoded", body, [])

    def close(self) -> None:
        self._writer.close()

    async def _post(
        self, operation: str, service: str, subtype: str, body: bytes, headers: list[str]
    ) -> bytes:
        lines = [
            "POST / HTTP/1.1",
            f"Content-Type: application/{subtype}",
            f"Content-Length: {len(body)}",
            *self._signed(service, [f"host:{self._host}", *headers], body),
            "\r\n",
        ]
        try:
            self._writer.write("\r\n".join(lines).encode() + body)
            head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
            length = int(head.partition(_LENGTH)[2].partition(b"\r")[0])
            text = await self._reader.readexactly(length)
        except (OSError, asyncio.IncompleteReadError) as error:
            raise ClusterFailed(f"{operation} lost its connection: {error}") from error
        if not head.startswith(b"http/1.1 200"):
            raise ClusterFailed(f"{operation} failed: {text.decode()}")
        return text

    def _signed(self, service: str, headers: list[str], body: bytes) -> list[str]:
        """Adds the header lines of Signature Version 4 to these, which are in canonical form."""
        if self._access_key is None:
            return headers
        key_id, secret = self._access_key
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{now[:8]}/us-east-1/{service}/aws4_request"
        headers = sorted([*headers, f"x-amz-date:{now}"])
        names = ";".join(line.partition(":")[0] for line in headers)
        request = "\n".join(["POST\n/\n", *headers, "", names, hashlib.sha256(body).hexdigest()])
        signed = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        digest = f"AWS4{secret}".encode()
        for part in (*scope.split("/"), signed):
            digest = hmac.digest(digest, part.encode(), "sha256")
        proof = f"Credential={key_id}/{scope}, SignedHeaders={names}, Signature={digest.hex()}"
        return [*headers, f"Authorization: AWS4-HMAC-SHA256 {proof}"]


@asynccontextmanager
async def sqs_connections(setup: Setup, count: int) -> AsyncIterator[list[SqsConnection]]:
    """Yields connections that are spread evenly over the nodes."""
    tls, access_key = None, None
    if ca_file := setup.cluster.access.ca_file:
        tls = ssl.create_default_context(cafile=ca_file)
        async with setup.administrator() as client:
            created = await client.security.create_token(USER, access_key=True)
        access_key = created.token.token_id, created.secret
    urls = [urlsplit(url) for url in setup.cluster.sqs_urls.values()]
    connections: list[SqsConnection] = []
    try:
        for number in range(count):
            url = urls[number % len(urls)]
            streams = await asyncio.open_connection(url.hostname, url.port, ssl=tls)
            connections.append(SqsConnection(streams, url.netloc, access_key))
        yield connections
    finally:
        for connection in connections:
            connection.close()


async def create_queue(setup: Setup, name: str) -> str:
    """Creates a standard queue with default attributes and returns its URL."""
    async with sqs_connections(setup, 1) as (connection,), setup.client() as client:
        url: str = (await connection.call("CreateQueue", {"QueueName": name}))["QueueUrl"]
        await whole(client, name)
    return url


async def create_topic(connection: SqsConnection, name: str) -> str:
    """Creates a standard SNS topic and returns its ARN."""
    response = await connection.call_sns("CreateTopic", {"Name": name})
    return str(re.findall("<TopicArn>(.*)</TopicArn>", response.decode())[0])


async def subscribe(connection: SqsConnection, topic: str, queue: str, **attributes: str) -> None:
    """Subscribes the queue with this name to the topic with this ARN."""
    endpoint = f"{topic.rpartition(':')[0].replace(':sns:', ':sqs:')}:{queue}"
    request = {"TopicArn": topic, "Protocol": "sqs", "Endpoint": endpoint}
    for number, (name, value) in enumerate(attributes.items(), start=1):
        request[f"Attributes.entry.{number}.key"] = name
        request[f"Attributes.entry.{number}.value"] = value
    await connection.call_sns("Subscribe", request)
