"""`quorumq tls` creates a CA and issues the certificates of nodes and clients."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from node.base.config import NODE_ID_MAX
from node.base.tls.authority import CERTIFICATE_LIFETIME
from node.base.tls.certificates import TlsFileError, hosts_of, read_certificates
from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup

_NODE_ID = click.IntRange(1, NODE_ID_MAX)
_Command = Callable[..., Any]


def _parse_node(text: str) -> tuple[int, list[str]]:
    node_id, _, hosts = text.partition("=")
    try:
        return _NODE_ID(node_id), [host.strip() for host in hosts.split(",") if host.strip()]
    except click.BadParameter:
        message = f"{text!r} is not a node id with optional hosts, such as 1=a.example,10.0.0.1"
        raise click.BadParameter(message, param_hint="--node") from None


def _parse_nodes(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> dict[int, Any]:
    nodes = dict(map(_parse_node, given))
    if len(nodes) < len(given):
        raise click.BadParameter("a node id is given twice; separate its hosts with commas")
    return nodes


_directory_option = option.with_default(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default="quorumq-tls",
    callback=lambda _, __, path: TlsDirectory(path.expanduser().absolute()),
    help="Directory of the CA and the certificates.",
)


def _node_option(default: str) -> Callable[[_Command], _Command]:
    return option.repeated(
        "--node",
        "nodes",
        metavar="ID[=HOST,...]",
        callback=_parse_nodes,
        help="Node id, and the names or addresses by which clients reach the node. Can be repeated."
        f" Default hosts: {default}.",
    )


_client_option = option.repeated(
    "--client",
    "users",
    metavar="USER",
    help="User name, or USER:CLIENT_ID for one MQTT device. Can be repeated.",
)
_days_option = option.with_default(
    "--days",
    "lifetime",
    type=click.IntRange(1, 36_500),
    default=CERTIFICATE_LIFETIME.days,
    callback=lambda _, __, days: timedelta(days=days),
    help="Validity of the certificates.",
)


@contextlib.contextmanager
def _reported() -> Iterator[None]:
    try:
        yield
    except (TlsFileError, ValueError) as error:
        raise failures.CommandFailed("CONFIG", str(error)) from None


def _show(files: tuple[Path, Path]) -> None:
    certificate = read_certificates(files[0])[0]
    hosts = ", ".join(hosts_of(certificate))
    click.echo(
        f"Wrote {files[0]} and {files[1].name},"
        f" valid until {certificate.not_valid_after_utc:%Y-%m-%d}{hosts and f' for {hosts}'}."
    )


@click.group("tls", cls=CommandGroup)
def command() -> None:
    """Create a CA and issue certificates. These commands only change local files."""


@command.command("init")
@_directory_option
@_node_option("localhost")
@_days_option
def init(directory: TlsDirectory, nodes: dict[int, list[str]], lifetime: timedelta) -> None:
    """Create a CA, node certificates and a root token. Never overwrites a file.

    Without --node, it creates certificates for the nodes 1, 2 and 3 on localhost.
    """
    hosts = {i: names or LOOPBACK_HOSTS for i, names in (nodes or {1: [], 2: [], 3: []}).items()}
    with _reported():
        directory.initialize(hosts, lifetime)
        _show((directory.ca_file, directory.ca_key_file))
        for node_id in hosts:
            _show(directory.node_files(node_id))
    first = min(hosts)
    certificate, key, ca, token = (
        json.dumps(str(path), ensure_ascii=False)
        for path in (*directory.node_files(first), directory.ca_file, directory.root_token_file)
    )
    click.echo(
        f"Wrote {directory.root_token_file}, which authenticates as root.\n\n"
        "1. Copy ca.pem, root.token and each node's own two files to that node. Keep ca.key"
        " elsewhere.\n"
        f"2. Append this to the configuration file of node {first}, and likewise elsewhere:\n\n"
        f"[tls]\ncert_file = {certificate}\nkey_file = {key}\nca_file = {ca}\n\n"
        f'[auth]\nmode = "required"\nroot_token_file = {token}\n\n'
        "3. Start the nodes, and connect as root to create users:\n\n"
        f"export QUORUMQ_CA_FILE={shlex.quote(str(directory.ca_file))}\n"
        f"export QUORUMQ_TOKEN_FILE={shlex.quote(str(directory.root_token_file))}\n"
        "quorumq whoami\n\n"
        "A cluster that already runs without TLS needs the rolling steps in "
        "docs/operate/tls.md instead."
    )


@command.command("issue")
@_directory_option
@_node_option("localhost")
@_client_option
@_days_option
def issue(
    directory: TlsDirectory,
    nodes: dict[int, list[str]],
    users: tuple[str, ...],
    lifetime: timedelta,
) -> None:
    """Issue certificates for new nodes or users. Never overwrites a file.

    A client certificate authenticates as the named user, who must exist in the cluster.
    """
    if not nodes and not users:
        raise click.UsageError("give --node or --client")
    with _reported():
        for node_id, hosts in nodes.items():
            _show(directory.issue_node(node_id, hosts or LOOPBACK_HOSTS, lifetime))
        for user in users:
            _show(directory.issue_client(user, lifetime))


@command.command("renew")
@_directory_option
@_node_option("those of the present certificate")
@_client_option
@option.flag("--all", "everything", help="Renew all certificates in the directory.")
@_days_option
def renew(
    directory: TlsDirectory,
    nodes: dict[int, list[str]],
    users: tuple[str, ...],
    everything: bool,
    lifetime: timedelta,
) -> None:
    """Replace certificates and their keys with new ones from the current CA.

    Nodes load the new files without a restart.
    """
    if not nodes and not users and not everything:
        raise click.UsageError("give --node, --client or --all")
    with _reported():
        directory.authority()  # With --all, a wrong directory would otherwise pass as empty.
        if everything:
            nodes = {node_id: [] for node_id in directory.node_ids()} | nodes
            users = (*directory.users(), *users)
        for node_id, hosts in nodes.items():
            _show(directory.renew_node(node_id, hosts, lifetime))
        for user in dict.fromkeys(users):
            _show(directory.renew_client(user, lifetime))


@command.command("rotate-ca")
@_directory_option
def rotate_ca(directory: TlsDirectory) -> None:
    """Add a new CA to ca.pem, and sign with it from now on."""
    with _reported():
        directory.rotate_authority()
    click.echo(
        f"Added a new CA to {directory.ca_file}.\n\n"
        "1. Copy ca.pem to all nodes and clients. Wait until quorumq_tls_trusted_cas is 2 on all"
        " nodes.\n"
        "2. Run `quorumq tls renew --all`, and copy the new files to their nodes and clients.\n"
        "3. Run `quorumq tls retire-ca`, and copy ca.pem to all nodes and clients again."
    )


@command.command("retire-ca")
@_directory_option
def retire_ca(directory: TlsDirectory) -> None:
    """Remove the old CAs from ca.pem, which ends a rotation.

    Fails while the directory contains a certificate that an old CA signed.
    """
    with _reported():
        retired = directory.retire_authorities()
    for certificate in retired:
        click.echo(f"Removed {certificate.subject.rfc4514_string()} from {directory.ca_file}.")
    click.echo("Copy ca.pem to all nodes and clients." if retired else "There is no old CA.")
