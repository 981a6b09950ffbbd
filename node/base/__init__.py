"""Holds what every other package uses: settings, errors, record formats, filters and counters."""
