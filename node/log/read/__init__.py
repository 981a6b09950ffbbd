"""Serves reads from local or remote replicas, resolves offsets and stores committed positions."""
