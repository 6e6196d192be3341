"""Release 0.7.0 records a persisted field's changes only with their classes."""

import pytest

from tests.integration.conversations.carts import FRAMEWORKS
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.soak]


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(
    ("first", "second", "action"), [("0.7.0", __version__, "deploy and approve"), (__version__, "0.7.0", "approve")]
)
def test_approved_tool_finds_the_cart_that_the_other_release_has_filled(
    python, tmp_path, framework, first, second, action
):
    pytest.importorskip(framework.removeprefix("openai_"))
    program = "-m", "tests.integration.conversations.carts", framework, str(tmp_path)
    python(first, *program, "ask")
    assert python(second, *program, action).strip() == "[['tea', 'tea']]"
