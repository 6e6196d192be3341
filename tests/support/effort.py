"""What only ``--all`` runs: further variants of a feature that is tested anyway, and more random examples."""

import pytest

thorough = False
"""Whether ``--all`` was given. conftest.py sets it before tests are collected."""


def examples(count):
    """How many examples a property test gets: ``count`` with ``--all``, else a quarter."""
    return count if thorough else count // 4


def soak(*values):
    """Parameters of a test that only ``--all`` runs."""
    return [pytest.param(value, marks=pytest.mark.soak) for value in values]
