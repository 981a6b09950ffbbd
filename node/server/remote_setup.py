"""Builds the remote store that the settings of a node name."""

from __future__ import annotations

from functools import partial

from node.base.config import NodeConfig
from node.store.objects.locations import open_remote_store
from node.store.tiering.remote import RemoteStore, ThreadedStore


def remote_store_of(config: NodeConfig) -> RemoteStore | None:
    """Returns None without the setting `remote_store`. It sends no request."""
    if not (location := config.remote_store):
        return None
    endpoint, ca_file = config.remote_store_endpoint or None, config.remote_store_ca_file
    return ThreadedStore(location, partial(open_remote_store, location, endpoint, ca_file))
