"""Times out the silent consumers of all partitions that this node leads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import blake2b
from math import inf

from cluster.api import peer_method
from node.v1 import liveness_pb2 as pb

NODE_HEARTBEAT = peer_method("consumers.heartbeat", pb.NodeHeartbeat, pb.NodeHeartbeatResult)


def timeout_key(*identity: str | int) -> int:
    """Returns the key by which heartbeats refer to a timeout. Both nodes compute it, so it must
    not change between releases."""
    text = "\0".join(map(str, identity))
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())


def queue_session_key(subscription_id: str, partition: int, session_id: str) -> int:
    return timeout_key("queue", subscription_id, partition, session_id)


@dataclass(slots=True, eq=False)
class ConsumerTimeout:
    """The timeout of one session in one partition."""

    key: int
    timeout_ms: int
    on_expiry: Callable[[], None]
    heard_at_ms: int
    needs_contact: bool = False  # Heartbeats still count, but are reported as unconfirmed.

    def hear(self, at_ms: int) -> None:
        """Notes a heartbeat, unless a later one is known."""
        self.heard_at_ms = max(self.heard_at_ms, at_ms)

    def require_contact(self, is_required: bool) -> None:
        self.needs_contact = is_required


class ConsumerTimeouts:
    """Measures silence in the time that the event loop has run, so a paused node blames nobody.

    The `updaters` bring their timeouts up to date. They run before each heartbeat is answered, and
    after time has passed.
    """

    def __init__(self) -> None:
        self.now_ms = 0
        self.updaters: list[Callable[[], None]] = []
        self._running: dict[int, ConsumerTimeout] = {}  # by key
        self._scan_at_ms = inf  # None expires earlier.

    def __len__(self) -> int:
        return len(self._running)

    def start(
        self, key: int, timeout_ms: int, on_expiry: Callable[[], None], *, silent_ms: int = 0
    ) -> ConsumerTimeout:
        """Starts a timeout that expires at most once, in place of any other with this key."""
        timeout = ConsumerTimeout(key, timeout_ms, on_expiry, self.now_ms - silent_ms)
        self._running[key] = timeout
        self._scan_at_ms = min(self._scan_at_ms, timeout.heard_at_ms + timeout_ms)
        return timeout

    def cancel(self, timeout: ConsumerTimeout) -> None:
        if self._running.get(timeout.key) is timeout:
            del self._running[timeout.key]

    async def renew(self, heartbeat: pb.NodeHeartbeat) -> pb.NodeHeartbeatResult:
        """Serves NODE_HEARTBEAT."""
        for update in self.updaters:
            update()
        result = pb.NodeHeartbeatResult()
        entries = zip(heartbeat.keys, heartbeat.silent_ms, strict=False)
        for position, (key, silent_ms) in enumerate(entries):
            timeout = self._running.get(key)
            if timeout is not None:
                timeout.hear(self.now_ms - silent_ms)
            if timeout is None or timeout.needs_contact:
                result.unconfirmed.append(position)
        return result

    def advance(self, elapsed_ms: int) -> None:
        """Lets this much time pass, and reports the timeouts that expire."""
        self.now_ms += elapsed_ms
        if self.now_ms > self._scan_at_ms:
            self._scan()
        for update in self.updaters:
            update()

    def _scan(self) -> None:
        self._scan_at_ms = inf
        for timeout in list(self._running.values()):
            expires_at_ms = timeout.heard_at_ms + timeout.timeout_ms
            if expires_at_ms >= self.now_ms:
                self._scan_at_ms = min(self._scan_at_ms, expires_at_ms)
            elif self._running.get(timeout.key) is timeout:
                del self._running[timeout.key]
                timeout.on_expiry()
