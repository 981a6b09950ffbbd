"""Checks the source tree against the rules in docs/internals/testing.md."""
