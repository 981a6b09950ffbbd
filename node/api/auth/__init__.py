"""Authenticates callers, and holds their rights and quotas. `node.api` enforces them."""
