"""Stores what the drivers of other brokers have read, on the leaders of the partitions."""
