"""Keeps a day of the figures that the console charts."""
