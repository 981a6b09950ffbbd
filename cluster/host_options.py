"""The timeouts and limits of a host."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class HostOptions:
    """Settings that apply to all groups of a node.

    tick_ms                 length of a tick of every group's timers
    beat_ticks              interval between node heartbeats to each peer
    peer_silence_ticks      silence after which a peer counts as down
    dead_after_ms           silence after which a peer may be removed, or replaced by an empty node;
                            a paused or restarting node is back by then
    founding_wait_ms        wait for a claim before a node without other peers founds a cluster;
                            members redial every 200 ms and claim it 100 ms later (claims.py)
    clock_jump_grace_ms     how long the time skipped by a clock jump stays unconfirmed
    checkpoint_entries_max  entries applied since the last checkpoint that trigger the next one
    checkpoint_bytes_max    the same in bytes; the limit reached first applies
    replay_entries_max      entries that a restart would replay, over all groups; beyond this, the
                            groups with the most are checkpointed
    tail_bytes_max          newest entries kept for lagging replicas, even if trimmed; the tail
                            never reaches back beyond the second-to-last checkpoint
    trimmed_bytes_max       entries below the tail without live records that trigger a checkpoint
    posted_bytes_max        entries queued for one peer, over all groups, so that a returning node
                            is not flooded; the excess is rebuilt once that node has replied
    turn_bytes_max          bytes written or read while a turn collects, and a quarter as many while
                            it applies; the remaining groups wait for the next turn
    room_bytes_min          available disk space below which a node accepts only the controller's
                            entries and those that free space (intake.py)
    catch_ups_max           concurrent checkpoint fetches, and likewise concurrent ones served
    catch_up_chunk_bytes    entries or segments in one catch-up message
    transfer_bytes_per_s    limit on catch-ups and uploads unless the catalog has one; 0 is none
    flush_slow_ms           flush time below which a disk never counts as slow (disk_health.py)
    leads_last              the node leads only the groups that no other node can lead
    """

    tick_ms: int = 50
    beat_ticks: int = 2
    peer_silence_ticks: int = 10
    dead_after_ms: int = 30_000
    founding_wait_ms: int = 600
    clock_jump_grace_ms: int = 600_000
    checkpoint_entries_max: int = 10_000
    checkpoint_bytes_max: int = 64 << 20
    replay_entries_max: int = 25_000
    tail_bytes_max: int = 32 << 20
    trimmed_bytes_max: int = 1 << 20
    posted_bytes_max: int = 8 << 20  # heartbeats queue behind these bytes
    turn_bytes_max: int = 4 << 20
    room_bytes_min: int = 256 << 20
    catch_ups_max: int = 2
    catch_up_chunk_bytes: int = 128 << 10  # live traffic waits about 6 ms per MiB on each side
    transfer_bytes_per_s: int = 0
    flush_slow_ms: int = 50
    leads_last: bool = False
