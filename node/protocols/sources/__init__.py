"""Copies from other brokers for mirrors, as a client of theirs."""
