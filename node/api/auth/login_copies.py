"""Keeps a copy of every browser's login in the memory of every node.

Rows of the catalog would be simpler, but nobody could then sign in while the controller has no
leader or a disk is full, which is when the console is needed. They would also put the identity
provider's tokens on disk. The price is that all logins end if all nodes stop at the same time.

Any node may change a login, and of two copies the same one wins everywhere; see `_rank`. A change
is pushed to all nodes. A node that has missed it, or has restarted, pulls it from any other. A
login that has ended stays as a record, so that a node which was away cannot bring it back.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import asdict
from enum import Enum, auto
from itertools import count, takewhile

from cluster.api import Cluster, PeerAbsent, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.api.auth.permissions import AuthMethod, Principal
from node.base.background.timing import every, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.v1 import logins_pb2 as pb

ASK_TIMEOUT_S = 3.0
ENDED_MAX = 50_000
_PULL_EVERY_S = 1.0
_FIRST_PULL_RETRY_S = 0.05
_FIRST_PULL_S_MAX = 10.0
_PAGE_BYTES = 128 << 10
_REASON_KEPT_MS = 3_600_000  # after a login's time limit
_PUSHES_PER_NODE_MAX = 8  # Each concurrent call to a peer takes a connection.
_PUSH = peer_method("auth.push_login", pb.Login, pb.Login)
_PULL = peer_method("auth.pull_logins", pb.LoginCursor, pb.LoginChanges)


class Reach(Enum):
    """States what a call to another node has shown."""

    ANSWERED = auto()
    STOPPED = auto()  # Nothing listens at its address, so it has lost its copies.
    SILENT = auto()

    @classmethod
    def after(cls, error: Exception) -> Reach:
        if isinstance(error, PeerAbsent):
            return cls.STOPPED
        # Such a node keeps no copies: it is still starting, or has authentication disabled.
        has_no_copies = isinstance(error, PeerError) and error.code == "UNIMPLEMENTED"
        return cls.ANSWERED if has_no_copies else cls.SILENT


class LoginCopies:
    """Holds this node's copies. A stored message is never modified, only replaced."""

    def __init__(self, cluster: Cluster, tasks: TaskGroup) -> None:
        self.node_id = cluster.node_id
        self.open: dict[bytes, pb.Login] = {}  # by digest
        self._ended: dict[bytes, pb.Login] = {}  # by digest, oldest first
        self._changes: dict[bytes, int] = {}  # the number of each login's last change, ascending
        self._numbers = count(1)
        self._process = secrets.token_bytes(8)
        self._cursors: dict[int, pb.LoginCursor] = {}  # by node
        self._pulls: dict[int, asyncio.Task[Reach]] = {}
        self._pushes: dict[int, asyncio.Semaphore] = {}
        self._cluster = cluster
        self._tasks = tasks
        self._wall_ms = cluster.time.now_ms

    def get(self, digest: bytes) -> pb.Login | None:
        return self.open.get(digest) or self._ended.get(digest)

    def keep(self, login: pb.Login) -> None:
        """Stores a copy unless this node has a better one. The others will pull it."""
        known = self.get(login.digest)
        if (known is not None and _rank(known) >= _rank(login)) or self._is_obsolete(login):
            return
        self._forget(login.digest)
        (self._ended if login.end_reason else self.open)[login.digest] = copy_of(login)
        self._changes[login.digest] = next(self._numbers)
        if len(self._ended) > ENDED_MAX:
            self._forget(next(iter(self._ended)))

    async def publish(self, login: pb.Login) -> dict[int, Reach]:
        """Stores a copy on all nodes that answer, and takes over a better one that they have."""
        self.keep(login)
        peers = self._cluster.peers
        reaches = await asyncio.gather(*(self._push(peer, login) for peer in peers))
        return dict(zip(peers, reaches, strict=True))

    async def catch_up(self, until: Callable[[], object] = lambda: False) -> dict[int, Reach]:
        """Pulls from all nodes, or until the condition holds. Anyone can cause this, so concurrent
        callers share one call to each node."""
        pulls = {peer: self._start_pull(peer) for peer in self._cluster.peers}
        while not until() and (running := [one for one in pulls.values() if not one.done()]):
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        return {peer: _outcome(pull) for peer, pull in pulls.items()}

    async def run(self) -> None:
        """Pulls from every node once, and then from one after the other."""
        self._cluster.calls.serve(_PUSH, self._answer_push)
        self._cluster.calls.serve(_PULL, self._answer_pull)
        # In a rolling restart, the next node stops as soon as this one is ready.
        await poll_until(self._has_pulled, _FIRST_PULL_RETRY_S, Deadline(_FIRST_PULL_S_MAX))
        turns = count()
        async for _ in every(_PULL_EVERY_S, at_once=True):
            peers = self._cluster.peers
            due = [peer for peer in peers if peer not in self._cursors]
            if alive := list(filter(self._cluster.is_alive, peers)):
                due.append(alive[next(turns) % len(alive)])
            for peer in due:
                self._start_pull(peer)

    def _has_pulled(self) -> bool:
        """Returns whether any node has answered, and asks them again if not."""
        if not self._cursors:
            for peer in self._cluster.peers:
                self._start_pull(peer)
        return bool(self._cursors)

    def forget_obsolete(self) -> None:
        for login in list(filter(self._is_obsolete, self._ended.values())):
            self._forget(login.digest)

    def _is_obsolete(self, login: pb.Login) -> bool:
        return login.ends_at_ms + _REASON_KEPT_MS < self._wall_ms()

    def _forget(self, digest: bytes) -> None:
        for table in (self.open, self._ended, self._changes):
            table.pop(digest, None)

    async def _push(self, peer: int, login: pb.Login) -> Reach:
        turn = self._pushes.setdefault(peer, asyncio.Semaphore(_PUSHES_PER_NODE_MAX))
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S), turn:
                theirs = await self._cluster.calls.ask(peer, _PUSH, login, timeout_s=ASK_TIMEOUT_S)
        except (PeerError, TimeoutError) as error:
            return Reach.after(error)
        self.keep(theirs)
        return Reach.ANSWERED

    async def _answer_push(self, login: pb.Login) -> pb.Login:
        self.keep(login)
        return self.get(login.digest) or login

    def _start_pull(self, peer: int) -> asyncio.Task[Reach]:
        if peer not in self._pulls or self._pulls[peer].done():
            try:
                self._pulls[peer] = self._tasks.start(self._pull(peer), name="logins of a peer")
            except TaskGroupClosing:
                raise RequestRefused("NODE_DRAINING", "the node is shutting down") from None
        return self._pulls[peer]

    async def _pull(self, peer: int) -> Reach:
        while True:
            cursor = self._cursors.get(peer, pb.LoginCursor())
            try:
                page = await self._cluster.calls.ask(peer, _PULL, cursor, timeout_s=ASK_TIMEOUT_S)
            except PeerError as error:
                return Reach.after(error)
            for login in page.logins:
                self.keep(login)
            self._cursors[peer] = pb.LoginCursor(process=page.next.process, change=page.next.change)
            if not page.has_more:
                return Reach.ANSWERED

    async def _answer_pull(self, cursor: pb.LoginCursor) -> pb.LoginChanges:
        seen = cursor.change if cursor.process == self._process else 0
        unseen = list(takewhile(lambda item: item[1] > seen, reversed(self._changes.items())))
        page = pb.LoginChanges(next=pb.LoginCursor(process=self._process, change=seen))
        size = 0
        while unseen and size < _PAGE_BYTES:
            digest, page.next.change = unseen.pop()
            login = self.open.get(digest) or self._ended[digest]
            page.logins.append(login)
            size += login.ByteSize()
        page.has_more = bool(unseen)
        return page


def reaches_half(reaches: dict[int, Reach]) -> bool:
    """Returns whether this node and those that have answered are at least half of the cluster."""
    answered = sum(reach is Reach.ANSWERED for reach in reaches.values())
    return 2 * (answered + 1) >= len(reaches) + 1


def ended(login: pb.Login, reason: str) -> pb.Login:
    return pb.Login(digest=login.digest, ends_at_ms=login.ends_at_ms, end_reason=reason)


def copy_of(login: pb.Login) -> pb.Login:
    """The copy also does not keep the message that contained the original in memory."""
    return pb.Login.FromString(login.SerializeToString())


def principal_message(principal: Principal) -> pb.LoginPrincipal:
    return pb.LoginPrincipal(**asdict(principal))


def principal_in(found: pb.LoginPrincipal) -> Principal:
    return Principal(
        found.name,
        AuthMethod(found.method),
        tuple(found.groups),
        found.expires_at_ms,
        found.user_number,
        found.proof,
        display_name=found.display_name,
    )


def _rank(login: pb.Login) -> tuple[int, ...]:
    """An end is final. Otherwise the latest renewal wins, and then the latest attempt at one.
    Of two nodes that begin the same attempt, the earlier wins, and an outcome replaces both."""
    renewal = login.renewal
    return (
        bool(login.end_reason),
        renewal.successes,
        renewal.attempts,
        not renewal.node_id,
        -renewal.began_at_ms,
        renewal.node_id,
    )


def _outcome(pull: asyncio.Task[Reach]) -> Reach:
    return pull.result() if pull.done() and not pull.cancelled() else Reach.SILENT
