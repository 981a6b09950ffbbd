"""Finds, describes and deletes the directories with a node's damaged or diverged data."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from cluster.interfaces import LostDurableData
from node.base.durable_files import write_durably
from node.base.encryption.keys import Keyring
from node.base.file_access import ACCESS_ERRNOS
from node.base.startup import StartupError, using_folder
from node.store.storage.data_key import load_key, open_note, seal_note
from node.store.storage.folder import (
    DIVERGED,
    ENGINE,
    REASON,
    SET_ASIDE,
    FolderIdentity,
    read_identity,
)

_FINDINGS = "salvage.txt"


class CatalogDiverged(LostDurableData):
    """The node must set all its data aside. `findings` say what it has that the cluster lacks."""

    def __init__(self, reason: str, findings: Sequence[str]) -> None:
        super().__init__(reason)
        self.findings = findings


@dataclass(frozen=True, slots=True)
class SetAside:
    """Describes one directory. `findings` is None unless the node uses data salvaged from it.
    `diverged` says what it has that the cluster lacks."""

    path: Path
    size_bytes: int
    reason: str
    findings: list[str] | None
    diverged: list[str]


class SetAsideData:
    """The set-aside directories of a node. `copy` is `DataFolder.copy_aside`, which a simulated
    node lacks."""

    def __init__(
        self,
        folder: Path | None,
        keyring: Keyring | None = None,
        copy: Callable[[str, Sequence[str]], Path] | None = None,
    ) -> None:
        self._copy = copy
        self._found = (
            [_describe(aside, keyring) for aside in _directories(folder)] if folder else []
        )

    def __iter__(self) -> Iterator[SetAside]:
        return (aside for aside in self._found if aside.path.exists())

    def add_copy(self, reason: str, findings: Sequence[str]) -> None:
        """Sets a copy of the running node's data aside. Raises OSError."""
        if self._copy is None:
            return
        path = self._copy(reason, findings).absolute()
        earlier = [one for one in self._found if one.path != path]  # A deleted one had that name.
        self._found = [*earlier, SetAside(path, _size_bytes(path), reason, None, list(findings))]

    async def delete(self, aside: Path) -> None:
        """Deletes a directory, which stays listed if that is interrupted. Raises OSError."""
        await asyncio.to_thread(shutil.rmtree, aside)


def find_set_aside(folder: Path, cluster_id: str) -> Path | None:
    """Returns the directory in which data of this cluster was set aside, if there is one."""
    for aside in _directories(folder):
        if (identity := _identity(aside)) and identity.cluster_id == cluster_id:
            return aside
    return None


def unreplaced(folder: Path) -> Path | None:
    """Returns where the node's latest data is, if it was set aside and the node has not rejoined
    its cluster since. Older directories are outdated. Raises StartupError."""
    with using_folder(folder):
        return _unreplaced(folder)


def _unreplaced(folder: Path) -> Path | None:
    identity = _intact_identity(folder)
    if identity is None or identity.cluster_id is not None:
        return None
    for aside in reversed(_directories(folder)):
        former = _intact_identity(aside)
        if former is None or former.cluster_id is not None:
            is_mine = former is None or former.cluster_id == identity.former_cluster_id
            return aside if is_mine and (aside / ENGINE).is_dir() else None
    return None


def may_reveal_filters(aside: Path) -> bool:
    """Returns whether the directory may hold MQTT topic filters in its unencrypted keys."""
    identity = _identity(aside)
    return identity is None or not identity.hides_filters


def reason_of(aside: Path, keyring: Keyring | None = None) -> str:
    with contextlib.suppress(OSError):
        return open_note(aside, REASON, keyring).strip()
    return "the reason is unknown"


def write_findings(aside: Path, findings: Sequence[str], keyring: Keyring | None = None) -> None:
    """Records durably what a salvage of the directory has found. Raises OSError and
    StartupError."""
    content = seal_note("".join(f"{one}\n" for one in findings), load_key(aside, keyring))
    write_durably(aside / _FINDINGS, content)


def _directories(folder: Path) -> list[Path]:
    """Returns the directories from the oldest to the newest."""
    return sorted(folder.glob(f"{SET_ASIDE}*"), key=lambda aside: (len(aside.name), aside.name))


def _intact_identity(folder: Path) -> FolderIdentity | None:
    """Returns None if the identity is missing or damaged. Raises OSError if access is refused."""
    try:
        return read_identity(folder)
    except StartupError:
        return None
    except OSError as error:
        if error.errno in ACCESS_ERRNOS:
            raise
        return None


def _identity(folder: Path) -> FolderIdentity | None:
    with contextlib.suppress(OSError):
        return _intact_identity(folder)
    return None


def _size_bytes(aside: Path) -> int:
    sizes = dict[int, int]()  # by inode
    with contextlib.suppress(OSError):
        for file in aside.rglob("*"):
            sizes[file.stat().st_ino] = file.stat().st_size  # Write-ahead logs have two links.
    return sum(sizes.values())


def _describe(aside: Path, keyring: Keyring | None) -> SetAside:
    findings = None
    with contextlib.suppress(OSError):
        findings = open_note(aside, _FINDINGS, keyring).splitlines()
    diverged = []
    with contextlib.suppress(OSError):
        diverged = open_note(aside, DIVERGED, keyring).splitlines()
    reason = reason_of(aside, keyring)
    return SetAside(aside.absolute(), _size_bytes(aside), reason, findings, diverged)
