"""The errors of ``--env-file`` tell a fault of the file from one of the locale."""

import os
import subprocess
import sys

import pytest

from tests.support.timeouts import DEADLINE_S
from zmqagents.errors import ConfigError
from zmqagents.runner.env_file import load_env_file

pytest.importorskip("dotenv")

PROGRAM = """
import os, pathlib, sys
from zmqagents.runner.env_file import load_env_file
load_env_file(pathlib.Path(sys.argv[1]))
print(ascii(os.environ["GREETING"]))
"""


def load_in_ascii_locale(file, *, utf8_mode):
    environment = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": utf8_mode}
    command = [sys.executable, "-c", PROGRAM, file]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the environment doesn't depend on the locale")
def test_value_that_the_locale_cannot_hold_gets_advice_that_works(tmp_path):
    file = tmp_path / ".env"
    file.write_text("GREETING=Grüße", encoding="utf-8")
    error = load_in_ascii_locale(file, utf8_mode="0").stderr.splitlines()[-1]
    assert "the locale's encoding, ascii," in error
    assert "PYTHONUTF8=1" in error
    assert load_in_ascii_locale(file, utf8_mode="1").stdout == ascii("Grüße") + "\n"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_file_in_another_encoding_is_not_utf8(tmp_path, encoding):
    file = tmp_path / ".env"
    file.write_text("GREETING=Grüße" if encoding == "latin-1" else "GREETING=Hello", encoding=encoding)
    with pytest.raises(ConfigError, match=r"it is not UTF-8 text.*If it is UTF-16"):
        load_env_file(file)
