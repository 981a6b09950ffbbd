"""Defines the catalog of users, tokens, ACL entries and quotas."""
