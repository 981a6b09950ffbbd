"""Offline migration of a data folder written by commit b8c6abc (`quorumq migrate`).

Each node is migrated on its own. Log entries keep their index and term, and an entry's translation
depends only on the entries before it, so replicas that agreed before the migration still agree.
Uncommitted entries are translated too, and Raft decides their fate after the restart.
"""
