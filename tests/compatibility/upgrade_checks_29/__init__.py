"""The checks that share a rolling upgrade from release 11b16a28, which has machine version 29.

They have the form that `upgrade_checks_28` describes.
"""
