"""How an empty node finds its place (house §4.14): it founds a cluster, or joins the one there is.

It asks all initial peers who they are, again and again, until one of these holds:

    a peer shows the founding record of its cluster, which names this incarnation  -> adopt it
    a peer belongs to a cluster                                                    -> join as new
    all peers answered, all are empty, all name the same peers, and this node has
    the lowest id                                                                  -> found one
    otherwise                                                                      -> wait, loudly

Only one node can found: the lowest. It has its record on disk before it shows it to anybody, and a
record names incarnations, so a node that was wiped in between does not take a founder's place but
joins as new, and is then given replicas of its own.

Anybody who reaches the peers' port may ask. A node of a cluster tells an unknown peer only that
there is one; the record, and with it the cluster's id, is for those whom it names and for its own
members.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, fields

from google.protobuf.message import DecodeError

from cluster.calls import PeerCalls, peer_method
from cluster.controller import commands as c
from cluster.controller.codec import CODEC
from cluster.controller.model import UnknownMachineVersion
from cluster.identity import GREET_METHOD
from cluster.interfaces import PeerError
from cluster.v1 import calls_pb2 as pb
from cluster.v1 import catalog_pb2

logger = logging.getLogger(__name__)

# Nodes of no cluster yet may make and answer these (identity.OPEN_METHODS_PREFIX).
GREET = peer_method(GREET_METHOD, pb.GreetRequest, pb.GreetResponse)
REGISTER = CODEC.command_method("founding.register")
_CALL_TIMEOUT_S = 2.0
_REGISTER_TIMEOUT_S = 10.0
_PAUSE_S = 0.2
_LOUD_EVERY = 25  # rounds between two warnings


@dataclass(frozen=True, slots=True)
class Membership:
    """This node's place in a cluster, kept on its disk. `founders`: the members named by the
    founding record, in order of node ids; empty for a node that joined later."""

    cluster_id: str
    controller_replica_id: int
    founders: tuple[c.Announcement, ...] = ()

    def message(self) -> pb.Membership:
        return pb.Membership(
            cluster_id=self.cluster_id,
            controller_replica_id=self.controller_replica_id,
            founders=map(_announcement, self.founders),
        )

    @classmethod
    def of(cls, message: pb.Membership) -> Membership:
        founders = tuple(map(announced, message.founders))
        return cls(message.cluster_id, message.controller_replica_id, founders)

    def encode(self) -> bytes:
        return self.message().SerializeToString()

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Raises ValueError."""
        try:
            return cls.of(pb.Membership.FromString(data))
        except DecodeError as error:
            raise ValueError(f"not a membership: {error}") from error

    def is_known_to(self, asker: pb.GreetRequest) -> bool:
        """Whether the asker belongs to the cluster, by what it says of itself."""
        return asker.cluster_id == self.cluster_id or any(
            founder.incarnation == asker.incarnation for founder in self.founders
        )


def announced(message: catalog_pb2.Announcement) -> c.Announcement:
    return c.Announcement(**{f.name: getattr(message, f.name) for f in fields(c.Announcement)})


def check_registrant(node_id: int, request: bytes) -> None:
    """Raises PeerError if the node `node_id` asks to register under another id."""
    try:
        command = REGISTER.decode_request(request)
    except (ValueError, DecodeError) as error:
        raise PeerError("BAD_REQUEST", f"no request of {REGISTER.name}: {error}") from error
    if isinstance(command, c.RegisterMember) and command.member.node_id != node_id:
        raise PeerError(
            "WRONG_NODE", f"node {node_id} may not register as node {command.member.node_id}"
        )


def _announcement(member: c.Announcement) -> catalog_pb2.Announcement:
    return catalog_pb2.Announcement(**asdict(member))


class Founding:
    """Answers peers' hellos from the start, and finds this node's place if it has none yet."""

    def __init__(
        self,
        *,
        me: c.Announcement,
        may_found: bool,
        peers: Mapping[int, str],
        calls: PeerCalls,
        membership: Membership | None,
        keep: Callable[[Membership], Awaitable[None]],
        new_cluster_id: Callable[[], str],
    ) -> None:
        """`may_found`: False for a node that lost its data: it belongs to a cluster and waits to
        see it again. `peers`: node id -> peer endpoint of all initial members, this node's too.
        `keep` stores a membership, durably when it returns."""
        assert me.node_id in peers, f"node {me.node_id} is not among its peers {sorted(peers)}"
        self._me = me
        self._may_found = may_found
        self._peers = dict(sorted(peers.items()))
        self._calls = calls
        self._keep = keep
        self._new_cluster_id = new_cluster_id
        self.membership = membership
        calls.serve(GREET, self._greeted)

    async def _greeted(self, asker: pb.GreetRequest) -> pb.GreetResponse:
        """Who this node is."""
        membership = self.membership
        if membership is not None and not membership.is_known_to(asker):
            return pb.GreetResponse(has_cluster=True)
        return pb.GreetResponse(
            has_cluster=membership is not None,
            member=_announcement(self._me),
            peers=self._peers,
            may_found=self._may_found,
            membership=None if membership is None else membership.message(),
        )

    async def find_place(self) -> Membership:
        """Returns when this node belongs to a cluster, however long that takes. Raises
        UnknownMachineVersion."""
        rounds = 0
        while self.membership is None:
            found = await self._look_around(loud=rounds % _LOUD_EVERY == _LOUD_EVERY - 1)
            if found is not None:
                await self._keep(found)
                self.membership = found
                break
            rounds += 1
            await asyncio.sleep(_PAUSE_S)
        return self.membership

    async def _look_around(self, *, loud: bool) -> Membership | None:
        empty: list[c.Announcement] = [self._me]
        trouble: list[str] = []
        for node_id, endpoint in self._peers.items():
            if node_id == self._me.node_id:
                continue
            try:
                request = pb.GreetRequest(incarnation=self._me.incarnation)
                greeting = await self._calls.ask(
                    0, GREET, request, timeout_s=_CALL_TIMEOUT_S, endpoint=endpoint
                )
                if greeting.has_cluster:
                    return self._adopted(greeting) or await self._join(endpoint)
                member = announced(greeting.member)
                if member.node_id != node_id:
                    trouble.append(f"{endpoint} is node {member.node_id}, not {node_id}")
                elif not greeting.may_found:
                    trouble.append(f"node {node_id} has lost the data of a cluster")
                elif list(greeting.peers) != list(self._peers):
                    trouble.append(
                        f"node {node_id} is configured with other peers: {list(greeting.peers)}"
                    )
                else:
                    empty.append(member)
            except PeerError as error:
                trouble.append(f"node {node_id} at {endpoint}: {error}")
        if not self._may_found:
            trouble.append("this node lost its data and belongs to a cluster that it does not see")
        if not trouble and self._me.node_id == min(self._peers):
            return self._found(empty)
        if loud:
            what = "; ".join(trouble) or f"node {min(self._peers)} founds the cluster"
            logger.warning("node %d waits to find its cluster: %s", self._me.node_id, what)
        return None

    def _found(self, empty: list[c.Announcement]) -> Membership:
        founders = tuple(sorted(empty, key=lambda member: member.node_id))
        logger.info("founding a cluster of nodes %s", [f.node_id for f in founders])
        return Membership(self._new_cluster_id(), _rank(founders, self._me), founders)

    def _adopted(self, greeting: pb.GreetResponse) -> Membership | None:
        """This node's place as a founder, None if it is none."""
        theirs = Membership.of(greeting.membership)
        rank = _rank(theirs.founders, self._me)
        return Membership(theirs.cluster_id, rank, theirs.founders) if rank else None

    async def _join(self, endpoint: str) -> Membership:
        """Raises PeerError when it may not join now, UnknownMachineVersion when it never may as it
        is."""
        command = c.RegisterMember(member=self._me)
        reply = await self._calls.ask(
            0, REGISTER, command, timeout_s=_REGISTER_TIMEOUT_S, endpoint=endpoint
        )
        if isinstance(reply, c.CatalogRefused):
            if reply.reason == c.CatalogReason.MACHINE_VERSION:
                raise UnknownMachineVersion(reply.message)
            raise PeerError(reply.reason, reply.message)
        if not isinstance(reply, c.MemberRegistered):
            raise PeerError("CORRUPT", f"not an answer to a registration: {reply}")
        logger.info("joining cluster %s", reply.cluster_id)
        return Membership(reply.cluster_id, reply.controller_replica_id)


def _rank(founders: tuple[c.Announcement, ...], me: c.Announcement) -> int:
    """The controller replica id of a founder, 0 if this incarnation is none."""
    for number, founder in enumerate(founders, start=1):
        if (founder.node_id, founder.incarnation) == (me.node_id, me.incarnation):
            return number
    return 0
