"""Selects records by CEL expressions, JMS selectors and wildcard patterns on their subjects."""
