"""Compares previews with what changes remove, in generated deployments on one node."""
