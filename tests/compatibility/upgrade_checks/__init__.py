"""The checks that share the rolling upgrade of `test_upgrade_checks.py`.

Each module defines an asynchronous generator `check(cluster, client)` that yields twice:

1. Until the first `yield`, all three nodes run release df9194ee.
2. Until the second, node 1 runs the current code, and machine version 15 is still active.
3. After it, all nodes run the current code, and every replica is at the newest version.

All protocol listeners are on, and authentication is off. The checks run one after the other, and
each uses names of its own. Every node restarts, so connections do not survive a `yield`.
"""
