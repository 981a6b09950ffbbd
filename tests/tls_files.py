"""Builds the TLS parts of a node from a certificate directory."""

from __future__ import annotations

from node.base import config
from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.base.tls.terminator import TlsTerminator


def terminator(directory: TlsDirectory, node_id: int, mode: str = "required") -> TlsTerminator:
    """Returns the node's terminator, after issuing its certificate if there is none."""
    if node_id not in directory.node_ids():
        directory.issue_node(node_id, LOOPBACK_HOSTS)
    settings = {"node_id": node_id, "data_dir": directory.path, "tls_mode": mode}
    return TlsTerminator(config.load(settings | directory.node_settings(node_id), {}))
