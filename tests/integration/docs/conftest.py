"""No page of the manual may make a mistake of which the runtime warns."""

from tests.support.mistakes import pytest_runtest_makereport, watch_for_mistakes  # noqa: F401 - for this folder
