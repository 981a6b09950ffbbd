"""Offers mirrors to operators, to standbys, and to the drivers of other brokers."""
