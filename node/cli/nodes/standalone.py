"""Prepares a standalone node before it opens its ports, and warns when it becomes a member.

Only the first start fails because of the default user or the definitions. It lasts until both
exist, so a start that follows a crash continues it. No client has been served until then.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from cluster.addresses import port_of
from node.base.config import NodeConfig, names_any_host, variable_of
from node.base.config.standalone import (
    DEFAULT_USER,
    DEFINITIONS,
    closed_ports,
    names_default_user,
)
from node.base.startup import using_folder
from node.cli.definitions.errors import as_failures
from node.cli.framework import failures
from node.store.storage import standalone
from node.store.storage.standalone import DefaultUserState
from quorumq import QuorumqError

if TYPE_CHECKING:
    from node.cli.nodes.default_user import DefaultUser
    from node.definitions.standalone.start import StartDefinitions
    from node.server.set_up import SetUpParts
    from quorumq import Client

logger = logging.getLogger(__name__)


class StandaloneSetup:
    """Implements node.server.set_up.SetUp.

    The constructor claims the data folder and checks the input. It and `run` raise CommandFailed or
    StartupError.
    """

    def __init__(
        self, config: NodeConfig, file: Path | None, environment: Mapping[str, str]
    ) -> None:
        self._config = config
        standalone.claim(config.data_dir)
        self._mark = standalone.read_mark(config.data_dir)
        self._user = self._read_user(environment) if names_default_user(environment) else None
        with as_failures():
            self._definitions = self._read_definitions(file, environment.get(DEFINITIONS, ""))

    def _read_user(self, environment: Mapping[str, str]) -> DefaultUser | None:
        from node.cli.nodes.default_user import DefaultUser

        try:
            return DefaultUser.of(environment)
        except ValueError as error:
            if self._mark.is_new:
                raise failures.CommandFailed("CONFIG", str(error)) from None
            logger.warning("%s", error)
            return None

    def _read_definitions(self, file: Path | None, text: str) -> StartDefinitions | None:
        if file is None and not text:
            return None
        from node.definitions.standalone.start import StartDefinitions  # It is slow to import.

        if file is None:
            return StartDefinitions(
                DEFINITIONS, os.fsencode(text), is_first_start=self._mark.is_new
            )
        if text:
            logger.warning("%s is ignored, because the node applies %s", DEFINITIONS, file)
        return StartDefinitions(str(file), None, is_first_start=self._mark.is_new)

    async def run(self, node: SetUpParts) -> None:
        client = _local_client(node)
        is_first_start = self._mark.is_new
        if self._user is not None:
            await self._set_up_user(self._user, node, client)
        if self._definitions is not None:
            await self._apply_definitions(self._definitions, node, client)
        else:
            standalone.record_no_definitions(node.folder)
        if is_first_start:
            with using_folder(self._config.data_dir):
                self._write_mark(replace(self._mark, is_new=False))
        self._describe_node()

    async def _apply_definitions(
        self, definitions: StartDefinitions, node: SetUpParts, client: Client
    ) -> None:
        default_user = self._user.name if self._user else ""
        try:
            with as_failures("CONFIG"):
                await definitions.apply(
                    node, client, is_first_start=self._mark.is_new, default_user=default_user
                )
        except QuorumqError as error:
            text = f"cannot apply {definitions.name}: {error}"
            raise failures.CommandFailed(error.reason, text, exit_code=failures.OTHER) from None

    async def _set_up_user(self, user: DefaultUser, node: SetUpParts, client: Client) -> None:
        """A volume that has run without any user still counts as empty."""
        state = self._mark.default_user
        is_unused = state is DefaultUserState.NONE and not node.catalog.users
        try:
            if self._mark.is_new or is_unused or state is DefaultUserState.CREATING:
                self._write_mark(replace(self._mark, default_user=DefaultUserState.CREATING))
                await user.create(client.security)
                self._write_mark(replace(self._mark, default_user=DefaultUserState.CREATED))
            else:
                await user.warn_if_different(client.security)
        except (QuorumqError, OSError) as error:
            text = f"cannot set up the user of {DEFAULT_USER}: {error}"
            if self._mark.is_new:
                raise failures.CommandFailed("NOT_STARTED", text) from None
            logger.warning("%s", text)

    def _write_mark(self, mark: standalone.Mark) -> None:
        standalone.write_mark(self._config.data_dir, mark)
        self._mark = mark

    def _describe_node(self) -> None:
        config = self._config
        logger.info("this standalone node has no replicas; its data is in %s", config.data_dir)
        if containers := config.kafka_extra_listen.get("containers"):
            has_own_host = not names_any_host(config.kafka_advertise)
            logger.info(
                "Kafka clients of port %d are sent to %s (kafka_advertise); other containers use"
                " port %d",
                port_of(config.kafka_listen),
                config.kafka_advertise if has_own_host else "a name in the certificate",
                port_of(containers),
            )


def become_member(config: NodeConfig, *, has_auth_mode: bool) -> None:
    """Hands the data of a standalone node, if the folder has that, to a member of a cluster.

    Raises CommandFailed or StartupError.
    """
    if standalone.requires_login(config.data_dir) and not has_auth_mode:
        raise failures.CommandFailed(
            "CONFIG",
            f"{config.data_dir} has required a login since {DEFAULT_USER} created a user, and a"
            f" member would not; set {variable_of('auth_mode')}",
        )
    if standalone.release(config.data_dir, config.node_id) and (closed := closed_ports(config)):
        logger.warning(
            "this node is no longer standalone, and a member opens only the ports that it is given;"
            " to open the others again, set %s",
            " ".join(f"{variable_of(name)}={value}" for name, value in closed.items()),
        )


def _local_client(node: SetUpParts) -> Client:
    """A call within the process needs neither credentials nor a trusted certificate."""
    from node.api.auth.permissions import Principal
    from node.api.context import RequestContext
    from node.protocols.http.rabbitmq.local_client import LocalClient

    return cast("Client", LocalClient(node.api, RequestContext(Principal("definitions:file"))))
