"""A small client of the RabbitMQ management API of one node."""

from __future__ import annotations

import asyncio
from urllib.parse import quote

import aiohttp

from node.local_node import LocalNode
from tests.integration.http_client import HttpAnswer, HttpCaller
from tests.kafka.waiting import PATIENCE_S


def segment(name: str) -> str:
    return quote(name, safe="")


class ManagementCaller:
    """Takes encoded paths below /api/."""

    def __init__(self, node: LocalNode, *login: str) -> None:
        headers = {"Authorization": aiohttp.encode_basic_auth(*login)} if login else {}
        self._http = HttpCaller(node, headers)

    async def send(self, method: str, path: str, body=None, **options) -> HttpAnswer:
        return await self._http.send(method, f"/api/{path}", json=body, **options)

    async def status(self, method: str, path: str, body=None, **options) -> int:
        return (await self.send(method, path, body, **options)).status

    async def get(self, path: str):
        """Returns the body of a request that must succeed."""
        answer = await self.send("GET", path)
        assert answer.status == 200, answer.body
        return answer.body

    async def until(self, path: str, is_wanted) -> HttpAnswer:
        async with asyncio.timeout(PATIENCE_S):
            while not is_wanted(answer := await self.send("GET", path)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        return answer

    async def refusal(self, method: str, path: str, body=None, **options) -> tuple[int, str]:
        answer = await self.send(method, path, body, **options)
        return answer.status, answer.body["reason"]
