"""Runs the mirrors of this cluster, and serves those that copy it."""
