"""Defines the catalog commands that concern only shared groups."""

from __future__ import annotations

from cluster.controller.commands import CatalogCommand


class BeginMove(CatalogCommand):
    """Gives a shared topic a Raft group of its own, on the nodes of its shared group. A repeat
    changes nothing."""

    topic_id: str


class FinishMove(CatalogCommand):
    """Notes that a majority of the new group has the topic's data, so its instance may be deleted.
    A repeat changes nothing."""

    topic_id: str


class ReplaceSharedGroup(CatalogCommand):
    """Puts an empty group in the place of a shared one that has lost all of its replicas. A repeat
    changes nothing."""

    group_id: int
    assignment: tuple[int, ...]


class ForgetNotices(CatalogCommand):
    """Deletes the notices of a shared group below `end`, which its leader has handled."""

    slot: int
    end: int
