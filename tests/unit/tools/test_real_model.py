"""Only the hub's refusal lets CI skip the tests of the real model."""

import subprocess
from unittest import SkipTest

import pytest

from tests.support import cache, real_model
from tools.real_model_program import main as tool


@pytest.fixture
def set_up(tmp_path, monkeypatch):
    """Runs the tool on an empty cache, with a converter that fails."""
    monkeypatch.setenv("ZMQAGENTS_REQUIRE_ALL", "1")
    for name in ("LLAMA_CPP", "WEIGHTS", "REFUSAL"):
        monkeypatch.setattr(real_model, name, tmp_path / getattr(real_model, name).relative_to(cache.CACHE))
    monkeypatch.setattr(cache, "CACHE", tmp_path)

    def run(*arguments, refusal=None):
        def convert(*command, env):
            if refusal:
                command[-1].write_text(refusal)
            raise subprocess.CalledProcessError(1, command)

        monkeypatch.setattr(tool, "uv", convert)
        monkeypatch.setattr("sys.argv", ["real-model", *arguments])
        return tool.main()

    return run


@pytest.mark.parametrize(("arguments", "status"), [([], 1), (["--optional"], 0)])
def test_refusal_is_reported_and_skips_the_tests(set_up, capsys, arguments, status):
    assert set_up(*arguments, refusal="403 Forbidden") == status
    assert "skipped, since 403 Forbidden" in capsys.readouterr().err
    with pytest.raises(SkipTest, match="403 Forbidden"):
        real_model.require_real_model()


def test_other_failure_is_not_excused_by_an_earlier_refusal(set_up):
    set_up(refusal="403 Forbidden")
    with pytest.raises(SystemExit, match="has failed"):
        set_up("--optional")
    with pytest.raises(AssertionError, match="tools/real-model"):
        real_model.require_real_model()
