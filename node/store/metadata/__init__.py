"""Holds the broker's part of the catalog, and locates partition leaders.

Each subpackage covers one subject. Its `model` defines the rows, `tables` indexes them, `commands`
defines the changes, and `apply` performs them deterministically. `catalog` combines the subjects
into one state machine, which services use through `catalog_access`.
"""
