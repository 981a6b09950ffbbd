"""Tests backups of simulated clusters."""
