"""The helpers that start `quorumq dev` for the tests of an application."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from clients.conformance.driver import LibraryError, RemoteObject, running_adapter
from tests.integration.watching import until_none
from tests.languages.runners import order

DEFINITIONS = """
topics:
  - {name: orders, partitions: 2}
"""
# A developer's shell may describe another cluster.
SHELL = {
    "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
    "QUORUMQ_TOKEN": "not for this cluster",
    "QUORUMQ_SERVER_NAME": "production.invalid",
}


async def until_unreachable(servers):
    async def is_listening():
        try:
            _, writer = await asyncio.open_connection(*servers.split(":"))
        except OSError:
            return None
        writer.close()
        return servers

    await until_none(is_listening)


async def test_a_node_starts_with_its_definitions_and_ends_with_the_test(language, tmp_path):
    valid, invalid = tmp_path / "broker.yaml", tmp_path / "invalid.yaml"
    valid.write_text(DEFINITIONS)
    invalid.write_text(DEFINITIONS.replace("partitions", "partitoins"))
    async with running_adapter(language, environment=SHELL) as adapter:
        with pytest.raises(LibraryError, match="partitoins"):
            await adapter.open("dev", definitions=invalid)
        dev = await adapter.open("dev", definitions=valid, secure=True)
        await dev.call("connect", client="own")
        client = RemoteObject(adapter, "client", "own", {})
        sent = await client.call("send", topic="orders", value=order())
        assert sent["offset"] == 0
        await dev.call("close")
        await until_unreachable(dev.opened["servers"])


@pytest.mark.exhaustive
async def test_a_killed_test_leaves_no_node(language):
    async with running_adapter(language, environment=SHELL) as adapter:
        dev = await adapter.open("dev")
    await until_unreachable(dev.opened["servers"])
