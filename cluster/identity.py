"""How nodes identify themselves to each other, and which peers they admit.

The side that opens a connection sends a Hello first. Every frame in the other direction starts with
one byte: GOOD followed by a response, or REFUSED followed by a Refusal.
"""

from __future__ import annotations

import asyncio

from google.protobuf.message import DecodeError

from cluster.interfaces import Peer, PeerError, Run
from cluster.v1 import peer_pb2 as pb

PROTOCOL = 1
GOOD, REFUSED = b"\0", b"\1"
# Nodes without a cluster may make and answer these calls.
OPEN_METHODS_PREFIX = "founding."
GREET_METHOD = "founding.greet"
_NO_CLUSTER_YET = "has no cluster yet"
# The codes with which admission.py refuses a process.
DUPLICATE_NODE = "DUPLICATE_NODE"
RESTORED_NODE = "RESTORED_NODE"
ADMISSION_REFUSALS = (DUPLICATE_NODE, RESTORED_NODE)
CLAIM_METHOD = "founding.claim"  # the only call that is allowed between different clusters


class Identity:
    """This node's identity, and the `endpoint` at which its peers reach it.

    `cluster_id` is "" until the node has founded or joined a cluster. It is set once, which starts
    the Raft streams. `run` is set before the node contacts its peers, and the other fields are
    fixed. Nodes with different labels exchange nothing, even if their data has one cluster id.
    """

    def __init__(
        self,
        *,
        node_id: int,
        incarnation: str,
        boot_id: str,
        endpoint: str = "",
        cluster_id: str = "",
        label: str = "",
    ) -> None:
        self.node_id = node_id
        self.incarnation = incarnation
        self.boot_id = boot_id
        self.endpoint = endpoint
        self.label = label
        self.run = Run()
        self._cluster_id = ""
        self.has_cluster = asyncio.Event()
        if cluster_id:
            self.cluster_id = cluster_id

    @property
    def cluster_id(self) -> str:
        return self._cluster_id

    @cluster_id.setter
    def cluster_id(self, cluster_id: str) -> None:
        assert cluster_id, "a cluster has a name"
        assert self._cluster_id in ("", cluster_id), f"{self._cluster_id} -> {cluster_id}"
        self._cluster_id = cluster_id
        self.has_cluster.set()

    @property
    def peer(self) -> Peer:
        return Peer(self.node_id, self.incarnation, self.boot_id, self.endpoint, self.run)

    @property
    def _labelled_cluster_id(self) -> str:
        if self._cluster_id and self.label:
            return f"{self._cluster_id}/{self.label}"
        return self._cluster_id

    def hello(self, to_node_id: int, purpose: pb.Purpose) -> bytes:
        """Returns an encoded Hello. A `to_node_id` of 0 addresses whichever node answers."""
        return pb.Hello(
            protocol=PROTOCOL,
            purpose=purpose,
            cluster_id=self._labelled_cluster_id,
            node_id=self.node_id,
            incarnation=self.incarnation,
            boot_id=self.boot_id,
            endpoint=self.endpoint,
            to_node_id=to_node_id,
            starts=self.run.starts,
            former_boot_ids=self.run.former_boot_ids,
            periods=self.run.periods,
            cluster_label=self.label,
        ).SerializeToString()

    def admit(self, hello: pb.Hello, *, method: str = "") -> Peer:
        """Returns the peer that sent `hello`.

        Raises PeerError if it is not in this cluster or is addressing another node. `method` is the
        method of a call, and empty for other requests.
        """
        if hello.cluster_label != self.label:
            raise PeerError("WRONG_CLUSTER", f"node {self.node_id} has another cluster_label")
        if not may_talk(self._labelled_cluster_id, hello.cluster_id, method):
            belongs = "belongs to another cluster" if self._cluster_id else _NO_CLUSTER_YET
            raise PeerError(  # the message omits the cluster id, which only members may know
                "WRONG_CLUSTER", f"node {self.node_id} {belongs}, node {hello.node_id} may not ask"
            )
        if hello.to_node_id not in (0, self.node_id):
            raise PeerError(
                "WRONG_NODE", f"this is node {self.node_id}, not node {hello.to_node_id}"
            )
        run = Run(hello.starts, tuple(hello.former_boot_ids), hello.periods)
        return Peer(hello.node_id, hello.incarnation, hello.boot_id, hello.endpoint, run)

    def is_member(self, hello: pb.Hello) -> bool:
        """Returns whether `hello` comes from a node of the same cluster."""
        return may_talk(self._labelled_cluster_id, hello.cluster_id)


def is_from_empty_node(refusal: PeerError) -> bool:
    """Returns whether a peer has refused only because it has not joined a cluster yet."""
    return refusal.code == "WRONG_CLUSTER" and _NO_CLUSTER_YET in refusal.message


def decode_hello(frame: bytes) -> pb.Hello:
    """Raises ValueError if the Hello is malformed or uses another protocol version."""
    try:
        hello = pb.Hello.FromString(frame)
    except DecodeError as error:
        raise ValueError(f"no hello: {error}") from error
    if hello.protocol != PROTOCOL or not (hello.node_id and hello.incarnation and hello.boot_id):
        raise ValueError(f"a hello of protocol {hello.protocol} that names node {hello.node_id}")
    return hello


def may_talk(mine: str, theirs: str, method: str = "") -> bool:
    """Returns whether nodes with these cluster ids may communicate. "" means no cluster yet.

    Different clusters exchange only claims. Otherwise a node given another cluster's data directory
    or peers would be mistaken for a member that has lost its disk.
    """
    if mine == theirs != "" or method == CLAIM_METHOD:
        return True
    return method.startswith(OPEN_METHODS_PREFIX) and not (mine and theirs)


def refusal(error: PeerError) -> bytes:
    return REFUSED + pb.Refusal(code=error.code, message=error.message).SerializeToString()


def answer_of(frame: bytes) -> bytes:
    """Returns the response in a frame. Raises the peer's refusal, or CORRUPT, as a PeerError."""
    if frame[:1] == GOOD:
        return frame[1:]
    if frame[:1] != REFUSED:
        raise PeerError("CORRUPT", f"an answer that begins with {frame[:1]!r}")
    try:
        refused = pb.Refusal.FromString(frame[1:])
    except DecodeError as error:
        raise PeerError("CORRUPT", str(error)) from error
    raise PeerError(refused.code, refused.message)
