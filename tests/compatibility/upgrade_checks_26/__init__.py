"""The checks that share a rolling upgrade from release caa75d83, which has machine version 26.

They have the form that `upgrade_checks` describes. The MQTT listener is on from the start.
"""
