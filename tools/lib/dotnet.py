"""Builds C# programs with the .NET SDK."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

BUILD_S = 150.0  # ten seconds where nothing else runs
COMPILER_VARIABLE = "SharedCompilationId"
"""Names a compiler server for builds to share. Whoever sets it must stop that server."""


def settings(folder: Path) -> dict[str, str]:
    """Environment for commands of the SDK: they build into the folder, and by default leave no process behind."""
    return {
        "ArtifactsPath": str(folder),
        "Configuration": "Release",
        "DOTNET_CLI_TELEMETRY_OPTOUT": "1",
        "DOTNET_EnableDiagnostics": "0",  # whose sockets stay in /tmp when a process is killed
        "DOTNET_GENERATE_ASPNET_CERTIFICATE": "false",
        "DOTNET_NOLOGO": "1",
        "DOTNET_TC_CallCounting": "0",  # a build ends before optimizing its own code pays off
        "MSBUILDDISABLENODEREUSE": "1",
        "UseArtifactsOutput": "true",
        "UseSharedCompilation": "true" if COMPILER_VARIABLE in os.environ else "false",
    }


def build_program(project: Path, folder: Path) -> list[str]:
    """Build a project into a folder, unless that is done already; return the command that runs it.

    Raises RuntimeError with the compiler's output, even for warnings.
    """
    program = folder / "bin" / project.stem / "release" / f"{project.stem}.dll"
    if not program.exists():
        command = ["dotnet", "build", str(project), "-warnaserror"]
        built = subprocess.run(
            command, capture_output=True, text=True, env=os.environ | settings(folder), timeout=BUILD_S, check=False
        )
        if built.returncode:
            raise RuntimeError(built.stdout + built.stderr)
    return ["dotnet", str(program)]
