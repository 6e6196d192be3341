"""Crash tests of the research example, as a job and as a hosted function, and of copies with a mistake."""

import sys
from functools import partial
from importlib import import_module

import pytest

from tests.integration.examples.test_examples import copy_app, shown
from tests.support.effort import soak
from tests.support.sampling import kill_points
from zmqagents.conversations import Conversation
from zmqagents.testing import crash_test

pytest.importorskip("pydantic_ai")

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.filterwarnings(r"ignore:only (one|\d+ of \d+) run"),
]

KEY = ", idempotency_key=current_turn().idempotency_key"


async def chat_about_tea(runtime, _):
    turn = await Conversation(runtime, "research", "ann").submit("tea")
    assert "All about the prices of tea." in (await turn.result()).text


@pytest.fixture
def run_test(form, tmp_path, monkeypatch):
    """Runs the example's test on a copy with these replacements, and with these options of ``crash_test``."""

    async def run(*edits, **options):
        copy_app("research", tmp_path)
        for name, old, new in edits:
            source = (tmp_path / name).read_text()
            assert old in source
            (tmp_path / name).write_text(source.replace(old, new))
        monkeypatch.syspath_prepend(tmp_path)
        example = import_module("test_app")
        example.crash_test = partial(crash_test, **options)
        if form == "chat":
            example.report_on_tea = chat_about_tea
        await example.test_research_survives_crashes(monkeypatch)

    yield run
    for name in ("app", "scripted", "test_app"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("form", ["job", "chat"])
@pytest.mark.parametrize("always_replay", [False, *soak(True)])
async def test_example_survives_crashes_without_a_warning(run_test, always_replay, capsys):
    await run_test(always_replay=always_replay, max_runs=kill_points(1))
    assert "effects: search, mail" in capsys.readouterr().out


@pytest.mark.parametrize("form", ["job", *soak("chat")])
async def test_mail_without_a_key_is_reported(run_test):
    [failure] = shown("Research with several agents")
    with pytest.raises(AssertionError, match=rf'(?s){failure}.*app.py:\d+: await step\("mail"'):
        await run_test(("app.py", KEY, ""), only="kill@after-effect-4")


@pytest.mark.parametrize("form", soak("job", "chat"))
async def test_tool_without_a_key_is_reported(run_test):
    with pytest.raises(AssertionError, match=r"(?s)'search' happened [4-6] times instead of 3.*return fetch_results"):
        await run_test(("test_app.py", "may_repeat=True, ", ""), only="kill@after-effect-1")


@pytest.mark.parametrize("form", soak("job", "chat"))
async def test_mail_outside_a_step_is_reported(run_test):
    edit = ("app.py", f'await step("mail", send_mail, report{KEY})', "send_mail(report)")
    with pytest.raises(AssertionError, match=r"(?s)'mail' happened twice instead of once.*outside steps"):
        await run_test(edit)
