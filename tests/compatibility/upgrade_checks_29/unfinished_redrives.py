"""A redrive that was running when the nodes stopped moves the rest of its selection, once."""

from tests.compatibility.upgrade_checks_28.unfinished_redrives import check as check
