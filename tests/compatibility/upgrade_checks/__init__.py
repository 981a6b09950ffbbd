"""The checks that share one upgrade of `test_upgrade_checks.py`, from release df9194ee.

Each module defines an asynchronous generator `check(cluster, client)` that yields once:

1. Until the `yield`, all three nodes run the release.
2. After it, all have stopped and run the current code, and every replica is at the newest version.

All protocol listeners are on, and authentication is off. The checks run one after the other, and
each uses names of its own. Every node restarts, so connections do not survive a `yield`.
"""
