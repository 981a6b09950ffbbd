"""Measures what applications do besides publishing and acknowledging, with stock clients."""
