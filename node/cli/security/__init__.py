"""Implements the commands for users, rights, quotas, credentials and certificates."""
