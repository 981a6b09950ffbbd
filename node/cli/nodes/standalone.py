"""Applies the definitions file of a standalone node, before that node reports readiness."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING, cast

from node.base.config import NodeConfig
from node.base.config.values import port_of
from node.cli.framework import failures

if TYPE_CHECKING:
    from node.api.broker import BrokerApi
    from node.cli.definitions.source import DefinitionsSource
    from quorumq import Client

logger = logging.getLogger(__name__)

DEFINITIONS_FILE = Path("/etc/quorumq/definitions.yaml")


class StandaloneSetup:
    """The constructor checks the file. It and `run` raise CommandFailed."""

    def __init__(self, config: NodeConfig, definitions: Path | None) -> None:
        self._config = config
        self._path = definitions or DEFINITIONS_FILE
        is_wanted = definitions is not None or os.path.lexists(self._path)
        self._source = _read(self._path) if is_wanted else None

    async def run(self, api: BrokerApi) -> None:
        if self._source is not None:
            await self._apply(self._source, api)
            logger.info("applied the definitions in %s", self._path)
        config = self._config
        logger.info("this standalone node has no replicas; its data is in %s", config.data_dir)
        if containers := config.kafka_extra_listen.get("containers"):
            logger.info(
                "Kafka clients of port %d are sent to %s (kafka_advertise); other containers use"
                " port %d",
                port_of(config.kafka_listen),
                config.kafka_advertise,
                port_of(containers),
            )

    async def _apply(self, source: DefinitionsSource, api: BrokerApi) -> None:
        from node.api.auth.permissions import Principal
        from node.api.context import RequestContext
        from node.protocols.http.rabbitmq.local_client import LocalClient
        from quorumq import QuorumqError

        # A call within the process needs neither credentials nor a trusted certificate.
        client = LocalClient(api, RequestContext(Principal("definitions:file")))
        try:
            await source.apply_without_loss(cast("Client", client))
        except failures.CommandFailed as failure:
            raise failures.CommandFailed("CONFIG", f"{self._path}: {failure.message}") from None
        except QuorumqError as error:
            text = f"cannot apply {self._path}: {error}"
            raise failures.CommandFailed(error.reason, text, exit_code=failures.OTHER) from None


def _read(path: Path) -> DefinitionsSource:
    from node.cli.definitions.source import DefinitionsSource  # Most starts do not need it.

    try:
        with path.open("rb") as file:
            return DefinitionsSource.read(file)
    except OSError as error:
        raise failures.CommandFailed("CONFIG", f"cannot read {path}: {error.strerror}") from None
