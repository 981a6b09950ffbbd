"""The checks that share an upgrade of all nodes from release ef639244, with machine version 28.

They have the form that `upgrade_checks` describes. The MQTT listener is on.
"""
