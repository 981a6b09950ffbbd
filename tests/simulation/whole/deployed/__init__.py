"""Plays the deployments of tests/deployments on a simulated cluster, and judges the result."""
