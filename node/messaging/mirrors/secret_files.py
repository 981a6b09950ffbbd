"""Updates the credentials of mirrors from files, which an external agent renews.

Only a node's setting names the directory. With a path in the API, a caller could have any file of
the node sent to a source of its choice.
"""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path

from node.base.background.leading import while_leading
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.base.tls.mirror_login import SourceSecurity, guard_first_login, tls_context
from node.messaging.mirrors.context import MirrorContext
from node.store.metadata.mirrors.model import FOLLOWING_PHASES, StoredMirror
from quorumq.secret_files import read_secret
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorSecrets

logger = logging.getLogger(__name__)

_INTERVAL_S = 2.0
_SECRET_BYTES_MAX = 64 << 10


class SecretFiles:
    """The controller's leader reads `NAME.token`, `NAME.password` and `NAME.user`. It stores
    changes as `mirror alter` does, so they reach all nodes and every kind of source."""

    def __init__(self, context: MirrorContext, directory: Path) -> None:
        self._context = context
        self._directory = directory
        context.tasks.start(while_leading(context.cluster.machine, self._run), name="secret files")

    def _mirrors(self) -> list[StoredMirror]:
        rows = self._context.catalog.mirrors.values()
        return [row for row in rows if row.phase in FOLLOWING_PHASES]

    async def _run(self) -> None:
        logged: list[str] = []
        async for _ in every(_INTERVAL_S, at_once=True):
            await self._context.until(self._mirrors)
            problems = []
            for row in self._mirrors():
                try:
                    await self._renew(row)
                except (ValueError, RequestRefused) as error:
                    problems.append(f"mirror {row.name} keeps its login: {error}")
            for problem in problems:
                if problem not in logged:
                    logger.warning("%s", problem)
            logged = problems

    async def _renew(self, row: StoredMirror) -> None:
        found = await asyncio.to_thread(self._read, row.name)
        config = MirrorConfig.FromString(row.config)
        secrets = MirrorSecrets.FromString(row.secrets)
        stored = {"user": config.user, "password": secrets.password, "token": secrets.token}
        login = stored | found
        if login == stored:
            return
        guard_first_login(config, secrets)
        config.user = login["user"]
        secrets.password = login["password"]
        secrets.token = login["token"]
        check_secrets = SourceSecurity if row.peer_cluster_id else tls_context
        check_secrets(config, secrets)  # This raises if the login cannot be used.
        await self._context.change(
            row,
            config=config.SerializeToString(deterministic=True),
            secrets=secrets.SerializeToString(deterministic=True),
        )
        logger.info("mirror %s has a new login from %s", row.name, self._directory)

    def _read(self, name: str) -> dict[str, str]:
        """Returns a mirror's secrets by field. Raises ValueError, which quotes no secret."""
        if not os.access(self._directory, os.X_OK):
            raise ValueError(f"mirror_secrets_dir {self._directory} cannot be read")
        found = {}
        for field in ("user", "password", "token"):
            path = self._directory / f"{name}.{field}"
            if os.path.isfile(path):
                found[field] = read_secret("the file", path)
                if len(found[field].encode()) > _SECRET_BYTES_MAX:
                    raise ValueError(f"{path} is larger than {_SECRET_BYTES_MAX} bytes")
        return found
