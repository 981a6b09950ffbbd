"""Random faults on real processes, benchmark smoke runs and more seeds of the simulations.

CI runs the tests that are not marked `exhaustive`. QUORUMQ_STRESS_SEED chooses another run, and
QUORUMQ_STRESS_SECONDS and QUORUMQ_STRESS_SEEDS a longer one. A failure names its seed.
"""
