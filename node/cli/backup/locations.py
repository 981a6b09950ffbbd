"""Opens the store that a command line names."""

from __future__ import annotations

from pathlib import Path

from node.cli.backup.errors import BackupFailed
from node.cli.backup.store import BackupStore, FolderStore


def open_store(
    location: str,
    s3_endpoint: str | None = None,
    s3_ca_file: Path | None = None,
    *,
    may_be_new: bool = False,
) -> BackupStore:
    """Opens a folder or `s3://bucket/prefix`. Raises BackupFailed."""
    scheme, is_url, rest = location.partition("://")
    # A mistyped S3 address must not put an unencrypted backup on the local disk.
    if not is_url and location and not location.lower().startswith("s3:"):
        if s3_endpoint or s3_ca_file:
            flag = "--s3-endpoint" if s3_endpoint else "--s3-ca-file"
            raise BackupFailed("USAGE", f"{flag} needs a store like s3://bucket/prefix")
        path = Path(location)
        if not (needed := path.parent if may_be_new else path).is_dir():
            raise BackupFailed("BACKUP_NOT_FOUND", f"there is no folder {needed.absolute()}")
        return FolderStore(path)
    bucket, _, prefix = rest.partition("/")
    if scheme != "s3" or not bucket:
        raise BackupFailed("USAGE", "the store must be a folder or s3://bucket/prefix")
    try:
        from node.cli.backup.s3_store import S3Store
    except ImportError as error:
        raise BackupFailed(
            "USAGE",
            "S3 needs the package boto3. Install quorumq-server with the extra `s3`, or run"
            " `pip install 'boto3>=1.36'`",
        ) from error
    return S3Store(bucket, prefix.strip("/"), s3_endpoint, s3_ca_file)
