"""Measures quorumq and another broker in alternation, under the same workloads."""
