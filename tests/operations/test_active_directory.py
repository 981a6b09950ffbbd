"""Runs the tests of `tests/logins/active_directory.py`, which need namespaces of their own."""

import pytest

from tests.logins.samba import pytest_in_namespaces


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_logins_through_a_samba_domain_controller():
    ran = pytest_in_namespaces("tests/logins/active_directory.py")
    assert ran.returncode == 0, ran.stdout + ran.stderr
