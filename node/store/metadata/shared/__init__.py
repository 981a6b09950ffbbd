"""Holds the catalog's rows of the topics in shared Raft groups, which stay on disk."""
