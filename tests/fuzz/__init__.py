"""Fuzz targets for the parsers of untrusted input. `make fuzz` runs them under atheris."""
