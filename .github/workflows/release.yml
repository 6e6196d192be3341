# Publishes a tagged release to PyPI. CONTRIBUTING.md has the procedure, and what to set up before the first one.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-dotnet@v5
        with:
          dotnet-version: "10.0.x"
      - run: ./tools/build_release "$GITHUB_REPOSITORY" --tag "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: distributions
          path: dist/zmqagents-*
          if-no-files-found: error
      - uses: actions/upload-artifact@v7
        with:
          name: nuget-packages
          path: dist/*.nupkg
          if-no-files-found: error

  test:
    needs: build
    uses: ./.github/workflows/test.yml

  # Only this job can get a token for PyPI, and it runs no code of the project or its dependencies.
  publish:
    needs: [build, test]
    runs-on: ubuntu-latest
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: distributions
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
