"""How long tests wait for something that must happen. Reaching a timeout is a failure, never a measurement.

``TEST_TIMEOUT_FACTOR=3`` triples all of them on a slow machine; ``0.1`` makes a hanging test fail sooner.
"""

import os

FACTOR = float(os.environ.get("TEST_TIMEOUT_FACTOR") or 1)

DEADLINE_S = 60.0 * FACTOR
"""For one step. Longer waits are multiples of it."""

NEVER_S = 10 * DEADLINE_S
"""For a timeout of the product that must not be waited for: a test that waits for it fails by its own deadline."""
