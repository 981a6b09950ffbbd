"""Serves the catalog and the logs of this cluster to its standbys."""
