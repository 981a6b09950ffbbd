"""Reads and applies the file of `quorumq dev --definitions`."""

from __future__ import annotations

from typing import BinaryIO

from node.cli.definitions.errors import as_failures
from node.cli.framework.session import failed
from node.cli.nodes.dev_standby import connect_as_root
from node.local_node import LocalNode
from quorumq.errors import QuorumqError


class DevDefinitions:
    """Checks the file before any node starts. Both steps raise CommandFailed."""

    def __init__(self, file: BinaryIO) -> None:
        from node.definitions.source import DefinitionsSource  # It imports most of the broker.

        with as_failures():
            self._source = DefinitionsSource.read(file)

    async def apply(self, nodes: list[LocalNode]) -> None:
        try:
            async with connect_as_root(nodes) as client:
                with as_failures():
                    await self._source.apply_without_loss(client)
        except QuorumqError as error:
            raise failed(error, changes=True) from error
