"""Describes how benchmark clients connect to a cluster, and creates their users."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from quorumq import Client, connect
from quorumq.security import AclAction


@dataclass(frozen=True, slots=True)
class BenchAccess:
    """Holds a CA and a token. Both are empty for a plaintext cluster."""

    ca_file: str = ""
    token: str = field(default="", repr=False)

    async def connect(self, servers: str) -> Client:
        return await connect(servers, ca_file=self.ca_file or None, token=self.token or None)

    def channel(self, endpoint: str, options: Sequence[tuple[str, Any]] = ()) -> grpc.aio.Channel:
        """Returns a channel for generated stubs, whose calls must also pass `metadata`."""
        if not self.ca_file:
            return grpc.aio.insecure_channel(endpoint, options=options)
        credentials = grpc.ssl_channel_credentials(Path(self.ca_file).read_bytes())
        return grpc.aio.secure_channel(endpoint, credentials, options=options)

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self.token}"),) if self.token else ()


async def create_user(
    root: BenchAccess, servers: str, name: str, actions: Sequence[AclAction], topic: str
) -> BenchAccess:
    """Creates a user who may do `actions` on `topic` and describe the cluster."""
    async with await root.connect(servers) as client:
        await client.security.create_user(name)
        await client.security.grant(name, actions, topic=topic)
        await client.security.grant(name, "describe", cluster=True)
        return replace(root, token=(await client.security.create_token(name)).secret)
