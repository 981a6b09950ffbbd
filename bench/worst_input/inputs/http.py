"""Inputs for the HTTP API."""

from __future__ import annotations

import aiohttp

from bench.worst_input.probed_node import ProbedNode

_BODY_BYTES = (2 << 20) - 100


async def _call(node: ProbedNode, method: str, path: str, body: bytes, status: int) -> str:
    url, headers = f"http://{node.endpoint('http')}{path}", {"Content-Type": "application/json"}
    async with aiohttp.request(method, url, data=body, headers=headers) as response:
        text = await response.text()
    assert response.status == status, (response.status, text[:300])
    return f"{status} {text[:100]}"


async def empty_lists(node: ProbedNode) -> str:
    body = b"[" + b"[]," * (_BODY_BYTES // 3) + b"0]"
    return await _call(node, "POST", "/api/v1/topics/any/records", body, 413)


async def empty_lists_before_login(node: ProbedNode) -> str:
    body = b"[" + b"[]," * (_BODY_BYTES // 3) + b"0]"
    return await _call(node, "POST", "/api/v1/topics/any/records", body, 401)
