"""Describes how the clients of a run connect: in plaintext, or with TLS and a token."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

import quorumq

# Every node certificate has this name, because one channel of stubs may reach any of the nodes.
SERVER_NAME = "localhost"


@dataclass(frozen=True)
class ClientAccess:
    """Holds a CA and a token, or neither."""

    ca_file: Path | None = None
    token: str | None = field(default=None, repr=False)
    metrics_token: str | None = field(default=None, repr=False)

    async def connect(self, servers: str) -> quorumq.Client:
        return await quorumq.connect(servers, ca_file=self.ca_file, token=self.token)

    def channel(self, target: str, options: Sequence[tuple[str, Any]]) -> grpc.aio.Channel:
        """Returns a channel whose calls carry the token."""
        if self.ca_file is None or self.token is None:
            return grpc.aio.insecure_channel(target, options=options)
        credentials = grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(self.ca_file.read_bytes()),
            grpc.access_token_call_credentials(self.token),
        )
        named = (*options, ("grpc.ssl_target_name_override", SERVER_NAME))
        return grpc.aio.secure_channel(target, credentials, options=named)

    @cached_property
    def http_context(self) -> ssl.SSLContext | None:
        return None if self.ca_file is None else ssl.create_default_context(cafile=self.ca_file)


PLAINTEXT = ClientAccess()
