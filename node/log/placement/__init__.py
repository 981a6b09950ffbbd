"""Decides which topics share Raft groups, and moves them to groups of their own."""
