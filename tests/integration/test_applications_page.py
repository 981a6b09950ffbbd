"""Runs the programs of the page on web applications, under the servers that it names."""

import os
import re
import runpy
import socket
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import aiohttp
import pytest

from quorumq import blocking
from tests.integration.watching import until_none
from tests.tidy.source import ROOT

pytestmark = pytest.mark.longer

PAGE = (ROOT / "docs/clients/applications.md").read_text()
ORDER = {"id": "a-1", "cents": 1250}


@pytest.fixture
def start(single_node, tmp_path):
    """Returns a function that starts Python beside the page's files, until the test ends."""
    for name, source in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE, re.DOTALL):
        (tmp_path / name).write_text(source)
    environment = os.environ | {"QUORUMQ_SERVERS": single_node.servers}
    with ExitStack() as stack:

        def started(*arguments, **options):
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, text=True, **options)
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        yield started


def billed(worker, count):
    """Returns the worker's whole output, after stopping it once it has billed this many orders."""
    lines = [worker.stdout.readline() for _ in range(count)]
    worker.terminate()
    lines += worker.stdout.readlines()
    assert worker.wait() == 0
    return sorted(line.strip() for line in lines)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "server",
    [
        "uvicorn --fd {} fastapi_shop:app",
        "gunicorn --bind fd://{} --workers 2 --threads 4 --preload flask_shop:app",
    ],
    ids=["fastapi", "flask"],
)
async def test_an_order_that_is_repeated_after_an_outage_is_billed_once(single_node, start, server):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        start("-m", *server.format(listener.fileno()).split(), pass_fds=[listener.fileno()])
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/orders"

    async def post(order):
        async with aiohttp.request("POST", url, json=order) as response:
            return response.status

    async def refused(order):
        return await post(order) != 202

    await until_none(lambda: refused({"id": "a-0", "cents": 5}))
    if "fastapi" in server:
        async with aiohttp.request("GET", url.replace("/orders", "/ready")) as response:
            assert response.status == 200
    single_node.nodes[1].pause()
    try:
        assert await post(ORDER) == 503
    finally:
        single_node.nodes[1].resume()
    await until_none(lambda: refused(ORDER))
    await until_none(lambda: refused(ORDER))

    with blocking.connect(single_node.servers) as client:
        assert len(list(client.reader("orders", follow=False))) == 2
    worker = start("worker.py", stdout=subprocess.PIPE)
    assert billed(worker, 2) == ["billed a-0 5", "billed a-1 1250"]


async def test_a_relay_that_dies_after_sending_a_row_repeats_nothing(single_node, start, tmp_path):
    outbox = runpy.run_path(tmp_path / "outbox.py")
    with (
        closing(sqlite3.connect(tmp_path / "shop.db")) as database,
        blocking.connect(single_node.servers) as client,
    ):
        database.executescript(outbox["SCHEMA"])
        outbox["place_order"](database, "a-1", 1250)
        outbox["place_order"](database, "a-2", 700)
        with pytest.raises(sqlite3.IntegrityError):
            outbox["place_order"](database, "a-2", 1)
        client.admin.declare_topic("orders")
        database.execute("PRAGMA query_only = true")
        with pytest.raises(sqlite3.OperationalError):
            outbox["relay"](database, client)
        assert len(list(client.reader("orders", follow=False))) == 1

        async def unsent():
            return database.execute("SELECT * FROM outbox").fetchall()

        start("outbox.py")
        await until_none(unsent)
        assert len(list(client.reader("orders", follow=False))) == 2
    worker = start("worker.py", stdout=subprocess.PIPE)
    assert billed(worker, 2) == ["billed a-1 1250", "billed a-2 700"]
