"""A small client of a node's HTTP port."""

import asyncio
import ssl
from typing import Any, NamedTuple

import aiohttp
import yarl

from cluster.addresses import port_of
from node.local_node import LocalNode


class HttpAnswer(NamedTuple):
    status: int
    headers: Any
    body: Any

    @property
    def refusal(self) -> tuple[int, str]:
        return self.status, self.body["error"]["reason"]

    @property
    def cookie(self) -> dict[str, str]:
        """Returns the header with which a browser would send back the cookie."""
        return {"Cookie": self.headers["Set-Cookie"].partition(";")[0]}


class HttpCaller:
    """Sends each request on a new connection. A path without a leading slash is in the API."""

    def __init__(self, node: LocalNode, headers=None, *, certificate=None) -> None:
        self._url, self._headers, self._tls = node.http_url, headers or {}, True
        if ca_file := node.settings.get("tls_ca_file"):
            self._tls = ssl.create_default_context(cafile=str(ca_file))
            if certificate:
                self._tls.load_cert_chain(*certificate)

    async def send(self, method, path, *, headers=None, **options) -> HttpAnswer:
        url = yarl.URL(self._url + (path if path[0] == "/" else f"/api/v1/{path}"), encoded=True)
        headers = self._headers | (headers or {})
        async with (
            aiohttp.ClientSession() as session,
            session.request(method, url, headers=headers, ssl=self._tls, **options) as response,
        ):
            is_json = response.content_type == "application/json"
            body = await (response.json() if is_json else response.read())
            return HttpAnswer(response.status, response.headers, body)

    async def get(self, path, **options) -> HttpAnswer:
        return await self.send("GET", path, **options)

    async def post(self, path, /, **body) -> HttpAnswer:
        return await self.send("POST", path, json=body)

    async def call(self, path, /, **body):
        """Returns the body of a POST that must succeed."""
        answer = await self.post(path, **body)
        assert answer.status == 200, answer.body
        return answer.body

    async def create_queue(self, topic, *, partitions=1, **config) -> str:
        """Creates a topic with the queue `work`, and returns the path for pulling from it."""
        await self.call("admin/CreateTopic", name=topic, config={"partitions": partitions})
        config["kind"] = "SUBSCRIPTION_KIND_QUEUE"
        await self.call("admin/CreateSubscription", topic=topic, name="work", config=config)
        return f"topics/{topic}/subscriptions/work/pull"


def post_head(path: str, length: int, *more: str) -> bytes:
    lines = (f"POST /api/v1/{path} HTTP/1.1", "Host: localhost", "Content-Type: application/json")
    return "\r\n".join((*lines, f"Content-Length: {length}", *more, "", "")).encode()


async def raw_connection(node: LocalNode, data: bytes = b""):
    """Opens a plaintext connection to the HTTP port, and writes `data`."""
    port = port_of(str(node.settings["http_listen"]))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    return reader, writer
