"""Defines the catalog command behind RENAME of Redis."""

from __future__ import annotations

from cluster.controller.commands import CatalogCommand


class RenameTopic(CatalogCommand):
    """Gives a topic another name in its namespace, and deletes the topic that has this name.

    It is refused as stale unless `settings_version` is current and `replaced_id` is that other
    topic, or empty if there is none. The new `settings` are unique to a request, so that only its
    own repeat succeeds.
    """

    topic_id: str
    settings_version: int
    name: str
    settings: bytes
    replaced_id: str
