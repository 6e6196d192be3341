"""No example may make a mistake of which the runtime warns."""

from tests.support.mistakes import pytest_runtest_makereport  # noqa: F401 - a hook for this folder
