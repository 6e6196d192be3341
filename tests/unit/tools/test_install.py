"""tools/lib/install.py has uv install from where pip would."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.timeouts import DEADLINE_S
from tools.lib import install


def publish(index: Path, version: str) -> None:
    """Put a wheel of the empty package ``sample`` into an index."""
    folder = index / "sample"
    folder.mkdir(parents=True)
    name = f"sample-{version}-py3-none-any.whl"
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(folder / name, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(f"sample-{version}.dist-info/{file}", text)
    (folder / "index.html").write_text(f'<a href="{name}">{name}</a>')


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "version"),
    [
        ("", "2"),
        ("extra-index-url =\n  {uri}/1\n  {uri}/3", "3"),
        ("extra-index-url = {uri}/3\nconstraint = {path}/constraints.txt", "2"),
        ("no-index = true\nfind-links = {path}/1/sample", "1"),
        ("extra-index-url = {uri}/4", "2"),
    ],
    ids=["index", "best of all indexes", "constraint", "no index", "constraint of the command"],
)
def test_uv_installs_the_version_that_the_configuration_of_pip_selects(tmp_path, setting, version):
    for one in "1234":
        publish(tmp_path / one, one)
    (tmp_path / "constraints.txt").write_text("sample<3")
    (tmp_path / "upper bounds.txt").write_text("sample<=3")
    defaults = "index-url = {uri}/2\nextra-index-url =\nfind-links =\nconstraint ="  # in place of the machine's
    text = f"[global]\n{defaults}\n[install]\n{setting}".format(uri=tmp_path.as_uri(), path=tmp_path)
    (tmp_path / "pip.conf").write_text(text)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PIP_")}
    environment |= {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), "UV_CACHE_DIR": str(tmp_path / "cache")}

    command = [sys.executable, "-I", install.__file__, "--quiet", "--offline", "--target", tmp_path / "site", "sample"]
    command += ["--constraint", tmp_path / "upper bounds.txt"]
    subprocess.run(command, env=environment, timeout=DEADLINE_S, check=True)

    assert [path.name for path in (tmp_path / "site").glob("*.dist-info")] == [f"sample-{version}.dist-info"]


def test_variables_override_the_section_of_the_command_which_overrides_the_global_one():
    listing = [":env:.default-timeout='3'", "global.timeout='1'", "install.cert='b'", "global.cert='a'", "list.x='y'"]
    assert install.pip_settings("\n".join(listing)) == {"timeout": "3", "cert": "b"}


def test_settings_for_connections_are_translated_and_those_of_uv_are_dropped():
    settings = {"cert": "ca.pem", "proxy": "http://proxy.invalid", "timeout": "7.0", "trusted-host": "\na\nb"}
    environment = install.uv_environment(settings, {"UV_INDEX": "other", "UV_CACHE_DIR": "cache", "HOME": "home"})
    assert "UV_INDEX" not in environment
    expected = {
        "SSL_CERT_FILE": "ca.pem",
        "HTTPS_PROXY": "http://proxy.invalid",
        "UV_HTTP_TIMEOUT": "7",
        "UV_INSECURE_HOST": "a b",
        "UV_CACHE_DIR": "cache",
        "HOME": "home",
    }
    assert expected.items() <= environment.items()
