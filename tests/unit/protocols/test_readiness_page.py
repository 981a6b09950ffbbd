"""`/readyz` names partitions only to the callers that may read `/metrics`."""

import asyncio
from contextlib import closing
from functools import partial

import pytest

from node.local_node import free_ports
from node.protocols.http.monitoring import MonitoringPort, node_page


@pytest.mark.parametrize(
    ("needs_login", "token", "shows_names"),
    [(False, "", True), (True, "", False), (True, "wrong", False), (True, "right", True)],
)
async def test_the_awaited_partitions_need_the_login_for_metrics(needs_login, token, shows_names):
    async def check_scraper(scraper):
        assert scraper.authorization, "a probe must not count as a failed login"
        return None if scraper.authorization == "Bearer right" else (401, b"")

    pages = partial(node_page, is_ready=lambda: True, awaited=lambda: "hr/pay 0", metrics=None)
    server = MonitoringPort(pages, None, check_scraper if needs_login else None)
    (port,) = free_ports(1)
    await server.start(f"127.0.0.1:{port}")
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            header = f"Authorization: Bearer {token}\r\n" if token else ""
            writer.write(f"GET /readyz HTTP/1.1\r\n{header}\r\n".encode())
            answer = await reader.read()
    finally:
        await server.close()
    assert answer.split()[1] == b"503"
    assert b"catching up" in answer
    assert (b"hr/pay" in answer) == shows_names
