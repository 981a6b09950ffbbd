"""Stores mirrors in the catalog, with the rows that they copy from their sources."""
