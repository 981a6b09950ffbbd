"""Names the objects of a cluster in the remote store. No name holds text of a user.

Everything lies below the cluster's public id, which a restored cluster and a mirror do not share.
The files that describe the cluster itself are all named `marker`.

    marker                                     identifies the store (agreement.py)
    probes/NODE/marker                         a node's test write
    owner/claim-EPOCH-SERIAL-TOKEN/marker      evidence of ownership (ownership.py)
    owner/dispute-EPOCH/marker                 two copies of the cluster ran at once
    GROUP/BASE_OFFSET-NEXT_OFFSET-TERM-RANDOM  a segment of a partition's records
    GROUP/unused-EPOCH-SINCE_MS-SEGMENT        a tombstone (collector.py)
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from cluster.interfaces import shown

# A shared folder keeps an unfinished upload under the object's name and a suffix.
_SEGMENT = re.compile(r"[^/]+/[0-9]+/[0-9]{20}-([0-9]{20})-([0-9]+)-[0-9a-f]{16}(\.part-\w+)?")
_FOLDER = re.compile(r"[^/]+/([1-9][0-9]{0,19})/")
_CLAIM = re.compile(r"[^/]+/owner/claim-([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{16})/marker")
_TOMBSTONE = re.compile(r"([^/]+/[0-9]+/)unused-([0-9]{1,18})-([0-9]{1,18})-([^/]+)")


class Claim(NamedTuple):
    """Marks one state of the cluster that owns the folder."""

    epoch: int
    serial: int
    token: int


class Tombstone(NamedTuple):
    """Records since when the owner of an epoch has not needed the object `target`."""

    target: str
    epoch: int
    since_ms: int


class Upload(NamedTuple):
    """Tells where an object's records end, and in which term its leader uploaded it."""

    next_offset: int
    term: int


def cluster_folder(cluster_id: str) -> str:
    """Takes the secret id and hashes it, since names appear in errors, logs and listings."""
    return f"{shown(cluster_id)}/"


def marker_name(cluster_id: str) -> str:
    return f"{cluster_folder(cluster_id)}marker"


def probe_name(cluster_id: str, node_id: int) -> str:
    return f"{cluster_folder(cluster_id)}probes/{node_id}/marker"


def claims_folder(cluster_id: str) -> str:
    return f"{cluster_folder(cluster_id)}owner/"


def claim_name(cluster_id: str, claim: Claim) -> str:
    epoch, serial, token = claim
    return f"{claims_folder(cluster_id)}claim-{epoch}-{serial}-{token:016x}/marker"


def claims_in(names: Iterable[str]) -> dict[str, Claim]:
    matches = filter(None, map(_CLAIM.fullmatch, names))
    return {one[0]: Claim(int(one[1]), int(one[2]), int(one[3], 16)) for one in matches}


def dispute_name(cluster_id: str, epoch: int) -> str:
    return f"{claims_folder(cluster_id)}dispute-{epoch}/marker"


def tombstone_name(tombstone: Tombstone) -> str:
    folder, _, target = tombstone.target.rpartition("/")
    return f"{folder}/unused-{tombstone.epoch}-{tombstone.since_ms}-{target}"


def tombstone_of(name: str) -> Tombstone | None:
    match = _TOMBSTONE.fullmatch(name)
    return Tombstone(match[1] + match[4], int(match[2]), int(match[3])) if match else None


def group_folder(cluster_id: str, group_id: int) -> str:
    return f"{cluster_folder(cluster_id)}{group_id}/"


def segment_name(folder: str, base_offset: int, upload: Upload, random_bits: int) -> str:
    return f"{folder}{base_offset:020}-{upload.next_offset:020}-{upload.term}-{random_bits:016x}"


def upload_of(name: str) -> Upload | None:
    """Returns None for a file that no node has written."""
    match = _SEGMENT.fullmatch(name)
    return Upload(int(match[1]), int(match[2])) if match else None


def group_of(name: str) -> int | None:
    """Takes a folder or an object. Returns None for a folder that no node has created."""
    return int(match[1]) if (match := _FOLDER.match(name)) else None
