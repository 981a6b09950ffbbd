"""Selects records by CEL expressions and by wildcard patterns on their subjects."""
