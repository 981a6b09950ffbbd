"""Defines the catalog commands that concern only shared groups."""

from __future__ import annotations

from cluster.controller.commands import CatalogCommand


class ForgetNotices(CatalogCommand):
    """Deletes the notices of a shared group below `end`, which its leader has handled."""

    slot: int
    end: int
