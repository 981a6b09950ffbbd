"""Combines the output of all groups in one turn into one write batch and one envelope per peer.

Writes are buffered per group until the turn ends, so that those of a group that fails midway can be
discarded without affecting the others. RocksDB's save points would serve, but its Python binding
lacks them. A write batch per group would cost 3 us per group and turn, while buffering a row costs
0.1 us.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.cluster_time import ClusterTime
from cluster.disk_health import DiskHealth
from cluster.group import Group
from cluster.interfaces import Envelope, NodeBeat, Transport, WriteBatch
from cluster.load import LoadMeter
from cluster.peers import Peers
from cluster.raft.messages import AppendEntries, Message, data_bytes

# A dict holds consecutive puts. (key, None) is a delete, and (begin, end) a range delete.
_Write = dict[bytes, bytes] | tuple[bytes, bytes | None]
# The fixed cost of a row, expressed in bytes. Measured: about 10 us per row, and 2 to 3 ms per MiB.
ROW_BYTES = 4 << 10
GROUP_BYTES = 12 << 10  # the fixed cost of processing a group and sending its messages: 30 us


class TurnBatch:
    """The cluster.interfaces.WriteBatch that all groups share in a turn.

    `work_bytes` counts the bytes written and read in the turn, as an estimate of its duration.
    """

    def __init__(self) -> None:
        self.work_bytes = 0
        self._parts: list[tuple[Group, list[_Write]]] = []
        # The writes of the group that is being processed: its latest puts, and all before them.
        self.rows: dict[bytes, bytes] = {}
        self.earlier: list[_Write] = []
        # Bound directly, so that the most frequent operation costs no Python call.
        self.put: Callable[..., None] = self.rows.__setitem__

    def delete(self, key: bytes) -> None:
        if self.rows:
            self._end_puts()
        self.earlier.append((key, None))

    def delete_range(self, begin: bytes, end: bytes) -> None:
        self._end_puts()
        self.earlier.append((begin, end))

    def _end_puts(self) -> None:
        self.earlier.append(self.rows.copy())
        self.rows.clear()

    def assign_to(self, group: Group) -> None:
        """Attributes the writes since the previous call to `group`, and counts their work."""
        part = [*self.earlier, self.rows.copy()]
        self.earlier.clear()
        self.rows.clear()
        self._parts.append((group, part))
        for write in part:
            if isinstance(write, dict):
                self.work_bytes += sum(map(len, write.values())) + len(write) * ROW_BYTES

    def move_to(self, batch: WriteBatch) -> None:
        """Moves the writes to `batch`, discarding those of groups that have stopped."""
        put = batch.put
        for group, part in self._parts:
            if group.failure is not None:
                continue
            for write in part:
                if isinstance(write, dict):
                    for key, value in write.items():
                        put(key, value)
                elif write[1] is None:
                    batch.delete(write[0])
                else:
                    batch.delete_range(write[0], write[1])
        self._parts = []


class Outbox:
    """Builds one envelope per peer from the groups' messages and the node's heartbeat.

    HostOptions describes `posted_bytes_max`. Every heartbeat carries `avoids_leadership` and
    `is_last_resort`; see NodeBeat.
    """

    def __init__(
        self,
        peers: Peers,
        transport: Transport,
        time: ClusterTime,
        load: LoadMeter,
        disk: DiskHealth,
        *,
        posted_bytes_max: int,
        leads_last: bool,
    ) -> None:
        self.avoids_leadership = self.is_last_resort = leads_last
        self._peers = peers
        self._transport = transport
        self._time = time
        self._load = load
        self._disk = disk
        self._posted_bytes_max = posted_bytes_max
        self.messages: dict[int, list[tuple[int, Message]]] = {}  # by node id
        self._posted_bytes: dict[int, int] = {}  # entry bytes in those messages

    def post(self, group: Group, messages: list[Message]) -> None:
        held: dict[int, None] = {}  # replicas whose remaining appends are dropped
        for message in messages:
            node_id = self._peers.replica_nodes.get(message.to)
            if not node_id:
                continue  # the replica's node is not known yet; Raft will resend
            if type(message) is AppendEntries and (size := data_bytes(message.entries)):
                if message.to in held:
                    continue
                posted = self._posted_bytes.get(node_id, 0)
                waiting = posted + self._transport.unsent_bytes(node_id)
                if waiting and waiting + size > self._posted_bytes_max:
                    group.core.not_sent(message)
                    held[message.to] = None
                    continue
                self._posted_bytes[node_id] = posted + size
            self.messages.setdefault(node_id, []).append((group.group_id, message))

    def send(self, *, beat: bool = False) -> None:
        outbox, self.messages, self._posted_bytes = self.messages, {}, {}
        includes_beat = beat or self._peers.has_unsent_leads or self._disk.hangs
        for node_id in self._peers.nodes if includes_beat else outbox:
            messages = outbox.get(node_id, [])
            node_beat = None
            if includes_beat:
                peers = self._peers
                wall_ms, ignored_jump_ms, unconfirmed_ms = self._time.own_times_ms()
                node_beat = NodeBeat(
                    wall_ms=wall_ms,
                    leads=peers.leads_for(node_id),
                    avoids_leadership=self.avoids_leadership,
                    asks_leads=peers.asks_leads(node_id),
                    disk_full=peers.node_id in peers.full,
                    ignored_jump_ms=ignored_jump_ms,
                    unconfirmed_ms=unconfirmed_ms,
                    reserve_bytes=peers.full.get(peers.node_id, 0),
                    load=self._load.current,
                    is_last_resort=self.is_last_resort,
                    flush_ms=self._disk.flush_ms,
                    disk_hangs=self._disk.hangs,
                )
            self._transport.send(node_id, Envelope(node_beat, messages))
