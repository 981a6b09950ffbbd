"""Delivers the records of share groups, and takes their acknowledgements."""
