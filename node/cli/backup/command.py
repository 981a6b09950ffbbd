"""Implements `quorumq backup`."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import click

from cluster.controller.model import REPLICATION_FACTOR_MAX
from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.base.encryption.key_source import KeySource
from node.cli.backup import inventory, manifest, packs, reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.create import BackupCreation
from node.cli.backup.encryption import EncryptedStore, unlock
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.manifest import BackupStore, Manifest
from node.cli.backup.prune import plan_pruning, prune
from node.cli.backup.restore import BackupRestore
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.upload import RestoredTopic, unfinished_topics
from node.cli.backup.verify import compare, verify
from node.cli.framework import failures
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import warn_of_losses
from node.cli.framework.numbers import ByteSize
from node.cli.framework.output import shown_bytes, shown_time
from node.cli.framework.session import confirm, current_output, options, run, yes_option
from node.cli.nodes.storage import uses_encryption
from node.cli.security.keys import read_keys
from node.store.metadata.topics.model import is_topic_name
from node.store.objects.locations import open_store
from node.store.objects.store import StoreFailed
from node.v1.backup_pb2 import BackupCatalog
from quorumq import Client

_DEFAULT_RATE = 32 << 20
_LOWEST_RATE = 1 << 20  # Captures would expire between two slower pages.
_COMPARISON_CONNECT_S = 3.0  # `verify` must not wait long for a cluster that it can do without.

_store_options = options(
    click.argument("location", metavar="STORE"),
    click.option(
        "--s3-endpoint",
        metavar="URL",
        help="The address of an S3-compatible store. [default: AWS_ENDPOINT_URL, or AWS]",
    ),
    click.option(
        "--s3-ca-file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        help="PEM file with the CAs that sign the store's certificate. [default: AWS_CA_BUNDLE]",
    ),
    click.option(
        "--encryption-key-file",
        type=click.Path(dir_okay=False, path_type=Path),
        envvar="QUORUMQ_BACKUP_KEY_FILE",
        show_envvar=True,
        help="File with the keys of an encrypted store, with the current one first.",
    ),
    click.option(
        "--encryption-key-command",
        metavar="COMMAND",
        envvar="QUORUMQ_BACKUP_KEY_COMMAND",
        show_envvar=True,
        help="Shell command that prints these keys.",
    ),
)
_backup_option = partial(click.option, "--backup", "backup_id", metavar="ID")


def _open(
    location: str,
    s3_endpoint: str | None,
    s3_ca_file: Path | None,
    encryption_key_file: Path | None,
    encryption_key_command: str | None,
    *,
    creates: bool = False,
) -> BackupStore:
    if encryption_key_command is not None:
        if encryption_key_file:
            raise click.UsageError("give either a key file or a key command")
        if not encryption_key_command.strip():  # An unset variable must not cause a clear backup.
            raise click.UsageError("--encryption-key-command is empty")
    source = KeySource.of(encryption_key_file, encryption_key_command)
    store = open_store(location, s3_endpoint, s3_ca_file, may_be_new=creates)
    return unlock(store, read_keys(source) if source else None, creates=creates)


def _checked_rate(ctx: click.Context, param: click.Parameter, rate: int | None) -> int | None:
    if rate and rate < _LOWEST_RATE:
        raise click.BadParameter("must be at least 1MiB, or 0 for no limit")
    return rate


def _rate_option(default: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    text = f"Bytes per second, or 0 for no limit. [default: {default}]"
    return click.option("--rate", type=ByteSize(min=0), callback=_checked_rate, help=text)


class _BackupGroup(CommandGroup):
    """Reports the failures of a store like those of the commands themselves."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except StoreFailed as error:
            raise BackupFailed(error.reason, str(error)) from error


@click.group(cls=_BackupGroup)
def command() -> None:
    """Back up and restore a running cluster.

    STORE is a folder on this machine, or s3://BUCKET/PREFIX.
    """


@command.command("create")
@_store_options
@_rate_option("32MiB")
@click.option(
    "--allow-clear-text",
    is_flag=True,
    envvar="QUORUMQ_BACKUP_ALLOW_CLEAR_TEXT",
    show_envvar=True,
    help="Back up an encrypted cluster although no key is given.",
)
def create_backup(rate: int | None, allow_clear_text: bool, **store_options: Any) -> None:
    """Back up the cluster.

    Only what STORE lacks is transferred, so running the command again resumes it.
    """

    async def work(client: Client) -> tuple[Manifest, BackupCreation]:
        if not (allow_clear_text or isinstance(store, EncryptedStore)):
            await _refuse_encrypted_cluster(client)
        pace = Pace(_DEFAULT_RATE if rate is None else rate)
        async with _showing_progress() as progress:
            creation = BackupCreation(BackupCalls(client), store, pace, progress)
            return await creation.run(), creation

    store = _open(**store_options, creates=True)
    backup, creation = run(work)
    result = {**_summary(backup), "written_bytes": creation.written_bytes}
    for warning in creation.warnings:
        failures.warn(warning)
    _show_with_omissions(result, creation.left_out)


async def _refuse_encrypted_cluster(client: Client) -> None:
    if uses_encryption(await client.admin.get_cluster()):
        raise BackupFailed(
            "USAGE",
            "the cluster is encrypted, but this backup would be in clear text. Give a key with"
            " --encryption-key-file or --encryption-key-command (`quorumq key generate FILE`"
            " creates one), or add --allow-clear-text",
        )


@command.command("list")
@_store_options
@_backup_option(help="The backup to use. [default: the newest]")
def list_backups(backup_id: str | None, **store_options: Any) -> None:
    """List the complete backups, or with --backup the topics of one."""
    output = current_output()
    items: list[dict[str, Any]] = []
    store = _open(**store_options)
    if backup_id:
        keys = ["name", "partitions", "records", "size_bytes"]
        backup = manifest.read_manifest(store, backup_id)
        for topic in chain(backup.topics, packs.packed_files(store, backup)):
            size = sum(map(manifest.size_of, set(topic.files())))
            values = topic.name, len(topic.partitions), topic.records, size
            items.append(dict(zip(keys, values, strict=True)))
            if output.form == "jsonl":  # Only this form needs no memory for each topic.
                output.line(items.pop())
    else:
        keys = ["backup_id", "cluster_id", "began_at_ms", "topics", "records", "size_bytes"]
        for one in manifest.backup_ids(store):
            try:
                items.append(_summary(manifest.read_manifest(store, one)))
            except BackupFailed as error:
                failures.warn(error.message)
    if output.form == "table":
        items = [_for_people(item) for item in items]
    output.items(items, [(_plain_key(key).replace("_", " "), _plain_key(key)) for key in keys])


@command.command("verify")
@_store_options
@_backup_option(help="The backup to use. [default: the newest]")
@click.option("--offline", is_flag=True, help="Do not compare the backup with a cluster.")
def verify_backup(backup_id: str | None, offline: bool, **store_options: Any) -> None:
    """Read a whole backup and check that it is intact and complete.

    This needs no cluster. If the backup's cluster is reachable, its catalog is compared too.
    """

    async def work() -> None:
        async with _showing_progress() as progress:
            await verify(store, backup, backup.topics, progress)

    store = _open(**store_options)
    backup = reader.find_backup(store, backup_id, [])
    asyncio.run(work())
    catalog = reader.read_catalog(store, backup)
    is_compared = not offline and _compare(store, backup, catalog)
    result = {**_summary(backup), "intact": True, "compared_with_cluster": is_compared}
    _show_with_omissions(result, inventory.left_out(catalog))


def _compare(store: BackupStore, backup: Manifest, catalog: BackupCatalog) -> bool:
    """Returns False, with a warning, unless the backup's own cluster answers."""
    try:
        cluster_id = run(
            lambda client: compare(BackupCalls(client), store, backup, catalog),
            connect_timeout_s=_COMPARISON_CONNECT_S,
        )
    except BackupFailed:
        raise
    except failures.CommandFailed as error:
        reason = error.message
    else:
        if cluster_id == backup.cluster_id:
            return True
        reason = f"the servers belong to cluster {cluster_id}"
    failures.warn(f"the backup was not compared with its cluster {backup.cluster_id}: {reason}")
    return False


@command.command("restore")
@_store_options
@_backup_option(help="The backup to restore. [default: the newest that has the topics]")
@click.option("--topic", "topics", multiple=True, help="Restore only this topic. Repeatable.")
@click.option("--as", "new_name", metavar="NAME", help="Restore one --topic under another name.")
@click.option(
    "--replication-factor",
    type=click.IntRange(1, REPLICATION_FACTOR_MAX),
    help="[default: as in the backup, up to the number of nodes]",
)
@click.option(
    "--clear-retention",
    is_flag=True,
    help="Remove retention_ms from the restored topics, so that old records do not expire.",
)
@_rate_option("32MiB with --topic, otherwise 0")
def restore_backup(
    backup_id: str | None,
    topics: tuple[str, ...],
    new_name: str | None,
    replication_factor: int | None,
    clear_retention: bool,
    rate: int | None,
    **store_options: Any,
) -> None:
    """Restore a backup into a cluster without topics, or single topics into any cluster.

    The backup is verified first, and nothing is overwritten. Running the command again resumes it.
    """
    if new_name is not None and len(topics) != 1:
        raise click.UsageError("--as needs exactly one --topic")
    names = {
        _full_name(name): _full_name(name if new_name is None else new_name) for name in topics
    }

    async def work(client: Client) -> tuple[list[RestoredTopic], BackupRestore]:
        default_rate = _DEFAULT_RATE if names else 0
        async with _showing_progress() as progress:
            restore = BackupRestore(
                BackupCalls(client),
                store,
                backup,
                names=names,
                replication_factor=replication_factor,
                clears_retention=clear_retention,
                pace=Pace(default_rate if rate is None else rate),
                progress=progress,
            )
            return await restore.run(), restore

    try:
        store = _open(**store_options)
        backup = reader.find_backup(store, backup_id, list(names))
        if backup_id is None:
            reader.check_unambiguous(store, backup, list(names))
        print(f"backup {backup.backup_id} of {shown_time(backup.began_at_ms)}", file=sys.stderr)
        restored, restore = run(work, changes=True)
    except BackupDamaged as error:
        error.message += ". `quorumq backup list` shows other backups for --backup"
        raise
    for warning in restore.warnings:
        failures.warn(warning)
    warn_of_losses(restore.impact, "keep the backup: of what was restored, this cluster")
    _show_restored(restored)
    if backup.packs and not names:
        print(
            f"{backup.packed_topics} small shared topics with {backup.packed_records} records are"
            f" not listed; {restore.restored_packed} of them were restored by this run",
            file=sys.stderr,
        )


@command.command("abort")
@click.option("--topic", "topics", multiple=True, help="Discard only this topic. Repeatable.")
@yes_option
def abort_restore(topics: tuple[str, ...], yes: bool) -> None:
    """Discard the hidden topics of unfinished restores."""
    names = {_full_name(name) for name in topics}
    hidden = run(lambda client: unfinished_topics(BackupCalls(client), names))
    if unknown := names - set(hidden.names):
        raise failures.CommandFailed("TOPIC_NOT_FOUND", f"{min(unknown)} is not being restored")
    more = hidden.unnamed_count
    if hidden.names:
        listed = ", ".join(hidden.names) + (f" and {more} more" if more else "")
        confirm(yes, "aborting a restore", f"Discard what has been restored of {listed}?")
        run(lambda client: hidden.discard(BackupCalls(client)), changes=True)
    _show({"discarded": hidden.names, **({"also_discarded": more} if more else {})})


@command.command("prune")
@_store_options
@click.option(
    "--keep", type=click.IntRange(min=1), help="Keep this many of each cluster's newest backups."
)
@click.option("--backup", "named", metavar="ID", multiple=True, help="Remove it. Repeatable.")
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@yes_option
def prune_backups(
    keep: int | None, named: tuple[str, ...], dry_run: bool, yes: bool, **store_options: Any
) -> None:
    """Remove backups, and the files that no other backup needs. This needs no cluster.

    Without --keep and --backup, only what interrupted backups have left is removed.
    """
    store = _open(**store_options)
    if not manifest.backup_ids(store) and not store.files(manifest.BLOBS):
        raise BackupFailed("BACKUP_NOT_FOUND", f"{store.location} has no backups")
    if dry_run or not yes:
        plan = plan_pruning(store, keep, named)
        if not dry_run and plan.backup_ids:
            confirm(yes, "removing backups", f"Remove {', '.join(plan.backup_ids)}?")
        keep = None
        named = tuple(plan.backup_ids)  # Only what was confirmed is removed.
    if not dry_run:
        plan = asyncio.run(prune(store, keep, named))
    removed = {"removed_backups": plan.backup_ids, "removed_files": len(plan.files)}
    _show({**removed, "freed_bytes": sum(plan.files.values()), "dry_run": dry_run})


@asynccontextmanager
async def _showing_progress() -> AsyncIterator[TransferProgress]:
    """Rewrites one line on a terminal, and otherwise prints a line every few seconds."""
    is_terminal = sys.stderr.isatty()

    def show() -> None:
        if progress.stage:
            line = (
                f"{progress.stage}: {progress.partitions_done} of {progress.partitions} partitions,"
                f" {shown_bytes(progress.moved_bytes)}"
            )
            text = f"\r{line}\x1b[K" if is_terminal else f"{line}\n"
            print(text, end="", file=sys.stderr, flush=True)

    async def keep_showing() -> None:
        async for _ in every(0.5 if is_terminal else 5.0):
            show()

    progress = TransferProgress(on_stage=show)
    try:
        async with TaskGroup("progress") as tasks:
            display = tasks.start(keep_showing(), name="display")
            yield progress
            display.cancel()
        show()
    finally:
        if is_terminal and progress.stage:
            print(file=sys.stderr)


def _full_name(name: str) -> str:
    full = name if "/" in name else f"default/{name}"
    if not is_topic_name(full):
        raise click.UsageError(f"{name!r} is not a topic name")
    return full


def _summary(backup: Manifest) -> dict[str, Any]:
    return {
        "backup_id": backup.backup_id,
        "cluster_id": backup.cluster_id,
        "began_at_ms": backup.began_at_ms,
        "ended_at_ms": backup.ended_at_ms,
        "topics": len(backup.topics) + backup.packed_topics,
        "records": sum(topic.records for topic in backup.topics) + backup.packed_records,
        "size_bytes": sum(map(manifest.size_of, backup.files())),
    }


def _show(item: dict[str, Any]) -> None:
    output = current_output()
    output.one(_for_people(item) if output.form == "table" else item)


def _show_with_omissions(item: dict[str, Any], left_out: list[str]) -> None:
    for omission in left_out:
        failures.warn(f"not in the backup: {omission}")
    is_table = current_output().form == "table"
    _show({**item, "left_out": len(left_out) if is_table else left_out})


def _show_restored(topics: list[RestoredTopic]) -> None:
    keys = ("name", "partitions", "replication_factor", "records", "result")
    items = [
        {
            "name": topic.row.name,
            "partitions": topic.row.partitions,
            "replication_factor": topic.row.replication_factor,
            "records": topic.files.records,
            "result": "already restored" if topic.was_restored else "restored",
        }
        for topic in topics
    ]
    current_output().items(items, [(key.replace("_", " "), key) for key in keys])


def _plain_key(key: str) -> str:
    return key.removesuffix("_ms").removesuffix("_bytes")


def _for_people(item: dict[str, Any]) -> dict[str, Any]:
    def shown(key: str, value: Any) -> Any:
        if key.endswith("_bytes"):
            return shown_bytes(value)
        return shown_time(value) if key.endswith("_ms") else value

    return {_plain_key(key): shown(key, value) for key, value in item.items()}
