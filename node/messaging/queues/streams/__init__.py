"""Implements stream queues: named topics of one partition, whose consumers are cursors."""
