"""Defines principals and the permissions that `node.api` checks on every request."""
