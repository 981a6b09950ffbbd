"""Secures the cluster of a run as an operator would, with `quorumq tls` and the public API."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from jepsen.access import SERVER_NAME, ClientAccess
from jepsen.cluster import TestedCluster
from jepsen.hosts import CannotRun, address_of
from quorumq.security import AclAction

USER = "workload"


def require_security(cluster: TestedCluster, program: Path, folder: Path) -> None:
    """Creates certificates in `folder`, and makes the nodes require TLS and authentication."""
    command = [str(program), "tls", "init", f"--dir={folder}"]
    command += [f"--node={i}={address_of(i)},{SERVER_NAME}" for i in cluster.nodes]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise CannotRun(f"{' '.join(command)} failed: {done.stderr.strip()}")
    for node_id, node in cluster.nodes.items():
        node.settings |= {
            "tls_cert_file": folder / f"node-{node_id}.pem",
            "tls_key_file": folder / f"node-{node_id}.key",
            "tls_ca_file": folder / "ca.pem",
            "auth_mode": "required",
            "auth_root_token_file": folder / "root.token",
        }
    root_token = (folder / "root.token").read_text().strip()
    # Only the root token works on a node that has restarted without a majority.
    cluster.access = ClientAccess(folder / "ca.pem", metrics_token=root_token)
    cluster.root_access = replace(cluster.access, token=root_token)


async def create_workload_user(cluster: TestedCluster, actions: Sequence[AclAction]) -> None:
    """Makes `cluster.access` that of a user who may do only `actions`, in one namespace."""
    async with await cluster.connect_as_root() as client:
        await client.security.create_user(USER)
        await client.security.grant(USER, actions, topic="default/*")
        token = await client.security.create_token(USER)
    cluster.access = replace(cluster.access, token=token.secret)
