"""Wakes, parks, reports and moves the instances of shared groups."""
