"""The checks that share an upgrade from release 2d91155b, which has machine version 24.

They have the form that `upgrade_checks` describes. The MQTT listener is on from the start.
"""
