"""What a release publishes, and the workflows that test and publish it."""

import email
import re
import subprocess
import sys
import zipfile

import pytest
from readme_renderer.markdown import render

from tests.support.cache import ROOT, cached, declared_requirements, upper_bounds, uv
from tests.support.requirements import require_tool
from tools.lib import release
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

WORKFLOWS = [ROOT / ".github/workflows" / name for name in ("test.yml", "release.yml")]


def assert_succeeds(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="the Markdown renderer is installed only there")
def test_release_has_the_whole_package_and_a_description_whose_links_lead_to_its_tag(tmp_path):
    require_tool("dotnet")
    assert_succeeds(sys.executable, "tools/build_release", "example/agents", "--output", tmp_path)

    assert (tmp_path / f"zmqagents-{__version__}.tar.gz").exists()
    assert (tmp_path / f"ZmqAgents.{__version__}.nupkg").exists()
    with zipfile.ZipFile(tmp_path / f"ZmqAgents.Hosting.{__version__}.nupkg") as package:
        manifest = package.read("ZmqAgents.Hosting.nuspec").decode()
        assert "lib/net10.0/ZmqAgents.Hosting.xml" in package.namelist()
    assert re.findall(r'<dependency id="(.*?)" version="(.*?)"', manifest) == [("ZmqAgents", f"[{__version__}]")]
    assert f"<projectUrl>https://github.com/example/agents/blob/v{__version__}/docs/csharp.md" in manifest
    with zipfile.ZipFile(tmp_path / f"zmqagents-{__version__}-py3-none-any.whl") as wheel:
        metadata = email.message_from_string(wheel.read(f"zmqagents-{__version__}.dist-info/METADATA").decode())
        files = {name for name in wheel.namelist() if name.startswith("zmqagents/")}
    assert files == set(subprocess.check_output(["git", "ls-files", "zmqagents"], cwd=ROOT, text=True).split())
    assert "Source, https://github.com/example/agents" in metadata.get_all("Project-URL")
    page = render(metadata.get_payload())
    assert "<owner>" not in metadata.get_payload()
    for attribute, base in (
        ("href", f"https://github.com/example/agents/blob/v{__version__}/"),
        ("src", f"https://raw.githubusercontent.com/example/agents/v{__version__}/"),
    ):
        urls = set(re.findall(f'{attribute}="([^"#]+)', page)) - {"http://127.0.0.1:8000"}
        assert urls
        assert [url for url in urls if not (url.startswith(base) and (ROOT / url.removeprefix(base)).is_file())] == []


@pytest.mark.parametrize(
    ("arguments", "suffix", "advice"),
    [
        (["https://github.com/example/agents"], "", "as OWNER/NAME"),
        (["example/agents", "--tag", "v0.0.1"], "", f"needs v{__version__}"),
        (["example/agents", "--tag", f"v{__version__}"], " (unreleased)", "change the heading"),
        (["example/agents", "--tag", f"v{__version__}"], "", "change its install commands"),
    ],
)
def test_release_that_is_not_ready_is_refused(*, arguments, suffix, advice, tmp_path, monkeypatch, capsys):
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {__version__}{suffix}\n")
    (tmp_path / "README.md").write_text("It is not on PyPI yet.")
    monkeypatch.setattr(release, "ROOT", tmp_path)
    monkeypatch.setattr(sys, "argv", ["tools/build_release", *arguments])
    with pytest.raises(SystemExit, match="2"):
        release.main()
    assert advice in capsys.readouterr().err


def test_only_an_intel_mac_is_kept_on_the_cbor2_that_has_a_wheel_for_it():
    assert "cbor2<6" in declared_requirements((), sys_platform="darwin", platform_machine="x86_64")
    assert "cbor2<6" not in declared_requirements((), sys_platform="darwin", platform_machine="arm64")


@pytest.mark.parametrize(
    ("target", "system", "machine"),
    [
        ("x86_64-manylinux_2_39", "linux", "x86_64"),
        ("aarch64-apple-darwin", "darwin", "arm64"),
        ("x86_64-pc-windows-msvc", "win32", "AMD64"),
    ],
)
def test_dependencies_of_the_tests_have_wheels_for_each_platform_of_the_workflows(target, system, machine, tmp_path):
    requirements = declared_requirements(["test"], sys_platform=system, platform_machine=machine)
    (tmp_path / "requirements.txt").write_text("\n".join(requirements))
    (tmp_path / "constraints.txt").write_text("\n".join(upper_bounds()))
    options = ["--constraint=constraints.txt", "--no-build", "--python", sys.executable, "--python-platform", target]
    uv("pip", "compile", "requirements.txt", *options, "--output-file=resolved.txt", cwd=tmp_path)
    assert "pytest==" in (tmp_path / "resolved.txt").read_text()


def test_workflows_match_their_schema():
    assert_succeeds(sys.executable, "-m", "check_jsonschema", "--builtin-schema=vendor.github-workflows", *WORKFLOWS)


def test_workflows_pass_actionlint():
    create = [require_tool("micromamba"), "create", "--yes", "--override-channels", "--channel=conda-forge"]
    folder = cached("actionlint", lambda prefix: assert_succeeds(*create, "--prefix", prefix, "actionlint"))
    assert_succeeds(folder / "bin/actionlint", *WORKFLOWS)
