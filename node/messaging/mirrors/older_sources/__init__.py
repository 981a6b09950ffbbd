"""Mirrors a cluster of the previous release, which offers only the calls of backups."""
