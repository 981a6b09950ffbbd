"""Coordinates consumer groups, whose clients compute their own assignment, as in Kafka."""
