"""Opens the store that a command line or a setting names."""

from __future__ import annotations

from pathlib import Path

from node.store.objects.folder import FolderStore
from node.store.objects.store import ObjectStore, StoreFailed


def open_store(
    location: str,
    s3_endpoint: str | None = None,
    s3_ca_file: Path | None = None,
    *,
    may_be_new: bool = False,
) -> ObjectStore:
    """Opens a folder or `s3://bucket/prefix`. Raises StoreFailed."""
    # A mistyped S3 address must not put an unencrypted backup on the local disk.
    if "://" not in location and location and not location.lower().startswith("s3:"):
        if s3_endpoint or s3_ca_file:
            flag = "--s3-endpoint" if s3_endpoint else "--s3-ca-file"
            raise StoreFailed(f"{flag} needs a store like s3://bucket/prefix", "USAGE")
        path = Path(location)
        needed = path.parent if may_be_new else path
        if not needed.is_dir():
            raise StoreFailed(f"there is no folder {needed.absolute()}", "BACKUP_NOT_FOUND")
        return FolderStore(path)
    return _open_bucket(location, s3_endpoint, s3_ca_file, is_patient=True)


def open_remote_store(location: str, endpoint: str | None, ca_file: Path | None) -> ObjectStore:
    """Opens the store that the checked settings of a node name. Raises StoreFailed."""
    if location.startswith("s3://"):
        return _open_bucket(location, endpoint, ca_file, is_patient=False)
    return FolderStore(Path(location), is_shared=True)


def _open_bucket(
    location: str, endpoint: str | None, ca_file: Path | None, *, is_patient: bool
) -> ObjectStore:
    scheme, _, rest = location.partition("://")
    bucket, _, prefix = rest.partition("/")
    if scheme != "s3" or not bucket:
        raise StoreFailed("the store must be a folder or s3://bucket/prefix", "USAGE")
    try:
        from node.store.objects.s3 import S3Store
    except ImportError as error:
        raise StoreFailed(
            "S3 needs the package boto3. Install quorumq-server with the extra `s3`, or run"
            " `pip install 'boto3>=1.36'`",
            "USAGE",
        ) from error
    return S3Store(bucket, prefix.strip("/"), endpoint, ca_file, is_patient=is_patient)
