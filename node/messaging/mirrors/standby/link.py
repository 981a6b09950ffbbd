"""Calls a quorumq source through whichever of its nodes answers.

A *pull* asks for the next entries of one log, and all pulls share one stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Self

from cluster import features
from cluster.tasks import TaskGroup
from node.base.background.timing import retry
from node.base.rpc.errors import RequestRefused
from node.base.rpc.feed_methods import FOLLOW
from node.base.tls.mirror_login import SourceSecurity, in_mirror_terms
from node.messaging.mirrors.pull_stream import PullStream, Stream
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.store.metadata.catalog_access import shown
from node.store.metadata.mirrors.model import StoredMirror
from node.v1 import mirror_feed_pb2 as pb
from quorumq.channel import CallFailed, Channel, Method
from quorumq.errors import from_status
from quorumq.grpc_channel import GrpcChannel
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorSecrets

Connect = Callable[[str, MirrorConfig, MirrorSecrets], Channel]  # It takes `host:port`.

CALL_S = 10.0
ONLY_SHOWN = "shown:"  # marks a stored cluster id as the public one; see `shown_peer`
_CAPTURED = "captured."  # begins the lineage of a copy that was made while the source ran 0.3.0
# After these errors, the link stays with its node.
_NODE_INDEPENDENT_REASONS = "TOPIC_NOT_FOUND", "SESSION_EXPIRED", "THROTTLED"
_REMEDIES = {
    "UNAUTHENTICATED": "; check the login of the mirror",
    "PERMISSION_DENIED": "; the login of a mirror needs the right admin on the whole source",
}


class SourceRefused(SourceError):
    """A call has failed for this `reason`."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason

    @property
    def needs_operator(self) -> bool:
        """Whether waiting for the source does not help."""
        return self.reason in _REMEDIES


def connect_grpc(endpoint: str, config: MirrorConfig, secrets: MirrorSecrets) -> Channel:
    return GrpcChannel(endpoint, SourceSecurity(config, secrets))


def given_endpoints(config: MirrorConfig) -> list[str]:
    return config.source.partition("://")[2].rstrip("/").split(",")


def shown_peer(row: StoredMirror) -> str:
    """Returns the other cluster's public id. The row normally has its real id, a secret that keys
    the tokens of producers, but a source of 0.3.0 revealed only the public one."""
    stored = row.peer_cluster_id
    return stored.removeprefix(ONLY_SHOWN) if stored.startswith(ONLY_SHOWN) else shown(stored)


def outgoing_name(run: MirrorRun) -> str:
    """Returns the name that a mirror has at its source, which no other mirror ever had."""
    return f"{run.row.name}.{shown(run.context.catalog.cluster_id)[:8]}.{run.row.number}"


class SourceLink:
    """The connections to a source, as a context manager. A failed call or pull raises SourceError,
    and the next one goes to another node."""

    def __init__(self, run: MirrorRun, connect: Connect) -> None:
        self._run = run
        self._connect = connect
        self._channels: dict[str, Channel] = {}
        self._connected: set[str] = set()
        # Once the mirror has begun, each node starts at a different endpoint.
        self._endpoint_index = run.context.cluster.node_id - 1 if run.row.position else 0
        self._tasks = TaskGroup("source link")
        self._stream_endpoint = ""
        self._pulls = PullStream(
            self._open_stream,
            lambda failure: self._failed(self._stream_endpoint, failure),
            self._tasks,
        )
        self._name = outgoing_name(run)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        try:
            await self._tasks.cancel_and_wait()
        finally:
            for channel in self._channels.values():
                await channel.close()

    @property
    def endpoints(self) -> list[str]:
        """The configured endpoints, followed by those that the source has reported."""
        reported = pb.StandbyPosition.FromString(self._run.current.position).endpoints
        known = filter(self._run.may_connect, reported)
        return list(dict.fromkeys((*given_endpoints(self._run.config), *known)))

    def silence_ms(self) -> int:
        """Returns for how long nothing has arrived on the stream of pulls."""
        return int((asyncio.get_running_loop().time() - self._pulls.heard_at) * 1000)

    async def call[Q, R](self, method: Method[Q, R], request: Q, timeout_s: float = CALL_S) -> R:
        endpoint, channel = self._channel()
        try:
            if endpoint not in self._connected:  # This also finds out whether TLS is to blame.
                await channel.ready(timeout_s)
                self._connected.add(endpoint)
            return await channel.unary(method, request, timeout_s=timeout_s)
        except CallFailed as failure:
            raise self._failed(endpoint, failure) from failure

    async def call_any[Q, R](self, method: Method[Q, R], request: Q) -> R:
        """Works like `call`, but tries each node once."""
        untried = iter(self.endpoints[1:])  # This only counts attempts; `call` picks the node.

        def may_try_another(refused: SourceRefused) -> bool:
            return not refused.needs_operator and bool(next(untried, ""))

        return await retry(
            lambda: self.call(method, request), on=SourceRefused, when=may_try_another
        )

    def pull(self, request: pb.Pull) -> asyncio.Future[pb.Pulled]:
        """Asks for the next entries of a log. The result must be passed to `checked`."""
        request.mirror = self._name
        if request.lineage.startswith(_CAPTURED):
            # Such a copy has no position in the source's log.
            request.ClearField("lineage")
            request.ClearField("after")
        return self._pulls.pull(request)

    def checked(self, result: pb.Pulled) -> pb.Pulled:
        if result.HasField("error"):
            raise SourceError(f"the source reports: {result.error.message}")
        self.check_version(result.machine_version)
        return result

    def check_version(self, version: int) -> None:
        """Rejects a source that is too old, and a newer one, whose commands would stop the nodes
        that apply them."""
        if version < features.SERVED_VERSION_MIN:
            raise SourceError(
                f"the source has machine version {version}, and a mirror needs quorumq"
                f" {features.SERVED_RELEASE_MIN} or later there; upgrade the source"
            )
        own = self._run.context.catalog.counters.machine_version
        if version > own:
            raise SourceError(
                f"the source has machine version {version} and this cluster {own}; upgrade this one"
            )

    def _channel(self) -> tuple[str, Channel]:
        endpoints = self.endpoints
        endpoint = endpoints[self._endpoint_index % len(endpoints)]
        if endpoint not in self._channels:
            try:
                channel = self._connect(endpoint, self._run.config, self._run.secrets)
            except RequestRefused as refused:
                raise SourceError(refused.error.message) from None
            self._channels[endpoint] = channel
        return endpoint, self._channels[endpoint]

    def _open_stream(self) -> Stream:
        self._stream_endpoint, channel = self._channel()
        return channel.bidi_stream(FOLLOW)

    def _failed(self, endpoint: str, failure: CallFailed) -> SourceError:
        """Converts a failure, and moves on to the next endpoint if that may help."""
        error = from_status(failure.code, failure.details, failure.trailers)
        endpoints = self.endpoints
        # A concurrent call may have failed and moved on already.
        is_still_chosen = endpoints[self._endpoint_index % len(endpoints)] == endpoint
        if is_still_chosen and error.reason not in _NODE_INDEPENDENT_REASONS:
            self._endpoint_index += 1
        self._connected.discard(endpoint)
        text = in_mirror_terms(error.message) + _REMEDIES.get(error.reason, "")
        return SourceRefused(text if endpoint in text else f"{endpoint}: {text}", error.reason)
