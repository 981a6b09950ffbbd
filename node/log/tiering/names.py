"""Names the objects of a cluster in the remote store. No name holds text of a user.

Everything lies below the cluster's public id, which a restored cluster and a mirror do not share.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from cluster.interfaces import shown

# A shared folder keeps an unfinished upload under the object's name and a suffix.
_SEGMENT = re.compile(r"[^/]+/[0-9]+/[0-9]{20}-([0-9]{20})-([0-9]+)-[0-9a-f]{16}(\.part-\w+)?")
_FOLDER = re.compile(r"[^/]+/([1-9][0-9]{0,19})/")


class Upload(NamedTuple):
    """Tells where an object's records end, and in which term its leader uploaded it."""

    next_offset: int
    term: int


def cluster_folder(cluster_id: str) -> str:
    """Takes the secret id and hashes it, since names appear in errors, logs and listings."""
    return f"{shown(cluster_id)}/"


def marker_name(cluster_id: str) -> str:
    return f"{cluster_folder(cluster_id)}marker"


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
