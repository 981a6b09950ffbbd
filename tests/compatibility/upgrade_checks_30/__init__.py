"""The checks that share a rolling upgrade from release 17f5be18, which has machine version 30.

They have the form that `upgrade_checks` describes, but yield twice. Between the two, only node 1
runs the current code. The MQTT listener is on. The release leaves the instances of shared groups at
machine version 28 unless a feature needs more.
"""
