"""Implements the commands that run, administer and measure a cluster."""
