"""Follows the catalog and the logs of another quorumq cluster."""
