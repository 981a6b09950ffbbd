"""Reads and imports whole partitions, for backups, restores and mirrors."""
