"""Defines how a backup command fails for a reason that is not a node's."""

from __future__ import annotations

from node.cli.framework.failures import CommandFailed


class BackupFailed(CommandFailed):
    """Carries a reason in the style of errors.proto, and a message that says what to do."""


class BackupDamaged(BackupFailed):
    """Reports a file of a backup that is missing or does not have the expected content."""

    def __init__(self, message: str) -> None:
        super().__init__("BACKUP_DAMAGED", message)
