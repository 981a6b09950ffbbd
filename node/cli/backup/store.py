"""Defines where backups are kept."""

from __future__ import annotations

from node.store.objects.folder import TEMPORARY
from node.store.objects.store import StoredFile, WholeFileStore

__all__ = ["TEMPORARY", "BackupStore", "StoredFile"]

BackupStore = WholeFileStore
