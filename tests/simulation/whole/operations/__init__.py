"""Holds the parts of features/operator.py."""
