"""Queues from before the upgrade keep their dead letters, and pass them on to a later route."""

from tests.compatibility.upgrade_checks_29.kept_letters import check as check
