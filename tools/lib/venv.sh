# shellcheck shell=bash
# Sourced after run.sh and system.sh: the project's own virtual environment, .venv in the tree.
#
# An environment is valid as long as the files that define it have the hash recorded in it; otherwise it is rebuilt, so
# that a dependency that was removed from setup.cfg can't stay importable. One environment serves all commands: whatever
# one of them has installed includes what ./tools/demo needs.

PYTHON_MINIMUM="3.15"
CONSTRAINED=yes # empty: ignore tools/constraints.txt

# is_new_enough PYTHON: whether it runs, and has at least the version PYTHON_MINIMUM.
is_new_enough() { "$1" -c "import sys; sys.exit(sys.version_info < (${PYTHON_MINIMUM/./, }))" >/dev/null 2>&1; }

# preferred_python: prints $PYTHON, or else the first Python that is new enough, or else python3. Every tool must choose
# alike, or they would rebuild each other's environment.
preferred_python() {
  local python
  if [[ -z ${PYTHON:-} ]]; then
    for python in python3 "python$PYTHON_MINIMUM" "$CACHE/python-$PYTHON_MINIMUM/bin/python"; do
      if is_new_enough "$python"; then
        say "$python"
        return
      fi
    done
  fi
  say "${PYTHON:-python3}"
}

# provide_python: installs conda-forge's Python, unless the caller has named one or one is new enough.
provide_python() {
  if [[ -z ${PYTHON:-} ]] && ! is_new_enough "$(preferred_python)"; then
    install_from_conda_forge "python-$PYTHON_MINIMUM" "python=$PYTHON_MINIMUM"
  fi
}

# find_python: prints the path of the preferred Python. Dies if it is missing or too old.
find_python() {
  local python version advice=(
    "Install Python $PYTHON_MINIMUM (https://www.python.org/downloads/), so that python$PYTHON_MINIMUM is on the PATH,"
    "or name one: PYTHON=/path/to/python$PYTHON_MINIMUM $0"
  )
  [[ -n ${PYTHON:-} ]] || advice+=("With micromamba on the PATH, this command installs conda-forge's by itself.")
  python=$(preferred_python)
  have "$python" || die "No $python found." "${advice[@]}"
  version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])') ||
    die "$python does not run." "${advice[@]}"
  is_new_enough "$python" || die "$python is Python $version; zmqagents needs $PYTHON_MINIMUM or newer." "${advice[@]}"
  command -v "$python"
}

has_venv_module() { "$1" -c 'import ensurepip, venv' >/dev/null 2>&1; }

# definition_hash PYTHON: hashes the environment's inputs. Not the path of PYTHON: an activated environment, or a shim
# such as pyenv's, has another path and is the same Python.
definition_hash() {
  local files=(setup.cfg pyproject.toml tools/constraints.txt zmqagents/_version.py)
  (cd "$ROOT" && { "$1" -c 'import sys; print(sys.version, sys.base_prefix)'; say "$ROOT"; cat "${files[@]}"; } |
    { if have sha256sum; then sha256sum; else shasum -a 256; fi; } | cut -d ' ' -f 1)
}

# venv_has EXTRA HASH: whether .venv is valid and has what EXTRA names ("test", "bench", or "" for the package alone).
venv_has() {
  local stamp stamps=("$VENV/.installed-$1")
  [[ -n $1 ]] || stamps=("$VENV"/.installed-*)
  "$VENV/bin/python" -c '' >/dev/null 2>&1 || return 1
  for stamp in "${stamps[@]}"; do
    [[ ! -f $stamp || $(<"$stamp") != "$2" ]] || return 0
  done
  return 1
}

# install_project EXTRA: installs the tree into .venv with uv, or with pip, which is much slower, where uv is unavailable
# or fails. Both use pip's configuration. uv compiles no bytecode: most modules are never imported.
install_project() {
  local python=$VENV/bin/python project=$ROOT${1:+[$1]} options=(--quiet)
  if [[ -n $CONSTRAINED ]]; then
    sed 's/==/<=/' "$ROOT/tools/constraints.txt" >"$VENV/constraints.txt" || return
    options+=(--constraint "$VENV/constraints.txt")
  fi
  if run_quietly "$python" -m pip install "${options[@]}" 'uv>=0.9' &&
    run_quietly "$python" -I "$ROOT/tools/lib/install.py" "${options[@]}" --editable "$project"; then
    return 0
  fi
  say "uv did not work; installing with pip"
  run_quietly "$python" -m pip install "${options[@]}" --editable "$project"
}

# build_venv PYTHON EXTRA HASH: creates or completes .venv. Its stamp is written last, so a broken build is built again.
build_venv() {
  local python=$1 extra=$2 hash=$3
  if ! venv_has "" "$hash"; then
    [[ $python != "$VENV"/* ]] || python=$("$python" -c 'import sys; print(sys._base_executable)') # it is activated
    rm -rf -- "$VENV"
    run_quietly "$python" -m venv "$VENV" || return
  fi
  install_project "$extra" || return
  say "$hash" >"$VENV/.installed-$extra"
}

# ensure_venv EXTRA: leaves a valid environment in $VENV; exits with advice if it can't.
ensure_venv() {
  local extra=$1 python hash
  provide_python || die "micromamba could not install Python $PYTHON_MINIMUM; its output is above."
  python=$(find_python) || exit
  has_venv_module "$python" ||
    die "$python comes without its venv module. Install it:" "  sudo apt-get install python$PYTHON_MINIMUM-venv" \
      "and start $0 again."
  hash=$(definition_hash "$python")
  # Two commands started at once must not build one environment twice; the lock is on the tree's own folder.
  exec 9<"$ROOT"
  if have flock && ! flock --nonblock 9; then
    say "waiting for another command that sets up $VENV"
    run_job flock 9 || say "can't lock $ROOT (a network file system?); going on without"
  fi
  if ! venv_has "$extra" "$hash" && ! build_venv "$python" "$extra" "$hash"; then
    ! lacks_cargo || say "orjson's wheels need glibc 2.39. To build it here, install Rust: https://rustup.rs" >&2
    die "The environment in $VENV could not be made; what failed is above."
  fi
  exec 9<&-
}
