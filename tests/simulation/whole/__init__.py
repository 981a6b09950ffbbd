"""Simulates all features of the broker together, and accounts for every record in one ledger."""
