"""Replicates logs of opaque entries: Raft, the host that runs its groups, and the controller."""
