# shellcheck shell=bash
# Sourced by the scripts in tools/ and .ci/: messages, the caller's environment, jobs that a signal ends.

say() { printf '%s\n' "$*"; }

# die MESSAGE...: one line per argument on stderr, then exit 1.
die() {
  printf '%s\n' "$@" >&2
  exit 1
}

# Unset the caller's variables that would change what is installed, imported or run. Those for reaching a package
# index (a proxy, a mirror, a certificate) and those that the scripts document stay. PYTHONDONTWRITEBYTECODE, which
# container images set, would have each of a thousand processes compile the package again.
clean_environment() {
  local name
  while IFS= read -r name; do
    case $name in
      PIP_INDEX_URL | PIP_EXTRA_INDEX_URL | PIP_FIND_LINKS | PIP_NO_INDEX | PIP_TRUSTED_HOST | PIP_PROXY) ;;
      PIP_CERT | PIP_CLIENT_CERT | PIP_CONFIG_FILE | PIP_KEYRING_PROVIDER) ;;
      PIP_DEFAULT_TIMEOUT | PIP_TIMEOUT | PIP_RETRIES | PIP_CACHE_DIR | PIP_NO_CACHE_DIR) ;;
      PYTHONUNBUFFERED | PYTHONASYNCIODEBUG | PYTHONFAULTHANDLER) ;;
      ZMQAGENTS_REQUIRE_ALL) ;;
      PIP_* | PYTHON?* | PYTEST_* | MYPY* | RUFF_* | ZMQAGENTS_* | BROKER_URL | INSTANCE_ID) unset "$name" ;;
      VIRTUAL_ENV | VIRTUAL_ENV_PROMPT | CONDA_PREFIX) unset "$name" ;;
    esac
  done < <(compgen -e)
  # A "user = true" in the caller's pip.conf fails in a virtual environment.
  export PIP_USER=0 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1
}

JOBS=""        # ids of the running jobs, each after a space
JOB_PID=""     # id of the job that was started last
INTERRUPTED="" # exit status for the signal received, empty until then

# A first signal asks the running jobs and their children to end as Ctrl-C does, a second one kills them.
_on_signal() {
  local signal=INT job
  [[ -z $INTERRUPTED ]] || signal=KILL
  INTERRUPTED=$1
  for job in $JOBS; do kill -s "$signal" -- "-$job" 2>/dev/null || true; done
}

# From here on SIGINT and SIGTERM end running jobs, whether they were sent to the whole group or only to this script.
handle_signals() {
  trap '_on_signal 130' INT
  trap '_on_signal 143' TERM
}

# _end_group ID: returns when the process group is empty. All its processes were asked to stop; those that outlive
# the leader get two seconds and are then killed.
_end_group() {
  for _ in {1..20}; do
    kill -0 -- "-$1" 2>/dev/null || return 0
    sleep 0.1
  done
  kill -s KILL -- "-$1" 2>/dev/null || true
}

# _wait_for ID: returns the status of that child. A trapped signal ends a plain `wait` early. (Bash notices a signal that
# arrives just as it starts to wait only when the next one arrives: bash 5.2, once in 3,000 tries.)
_wait_for() {
  local status
  while :; do
    status=0
    wait "$1" || status=$?
    kill -0 "$1" 2>/dev/null || return "$status"
  done
}

# If a signal has arrived, exits once every job has ended.
_exit_if_interrupted() {
  local job
  [[ -n $INTERRUPTED ]] || return 0
  for job in $JOBS; do
    _wait_for "$job" 2>/dev/null || true
    _end_group "$job"
  done
  exit "$INTERRUPTED"
}

# start_job COMMAND...: starts it in its own process group, without input, and sets JOB_PID. (Bash runs a trap only after
# the foreground command has ended, hence the background; there Python would find SIGINT ignored, hence job control.)
start_job() {
  _exit_if_interrupted
  set -m
  "$@" </dev/null &
  JOB_PID=$!
  JOBS+=" $JOB_PID"
  set +m
  # A signal between the line that started the job and the one that noted its id found no job to end.
  [[ -z $INTERRUPTED ]] || kill -s INT -- "-$JOB_PID" 2>/dev/null || true
}

# finish_job ID: waits for the job and returns its status, or exits if a signal arrived meanwhile.
finish_job() {
  local status=0 job others=""
  _wait_for "$1" || status=$?
  _exit_if_interrupted
  for job in $JOBS; do [[ $job == "$1" ]] || others+=" $job"; done
  JOBS=$others
  return "$status"
}

# run_job COMMAND...: starts a job and waits for it.
run_job() {
  start_job "$@"
  finish_job "$JOB_PID"
}

# run_quietly COMMAND...: run_job whose output is shown on stderr, and only if it fails.
run_quietly() {
  local output status=0
  output=$(mktemp)
  # shellcheck disable=SC2064  # the name must expand now
  trap "rm -f -- '$output'" EXIT
  run_job "$@" >"$output" 2>&1 || status=$?
  if ((status != 0)); then
    {
      say "failed (exit $status): $*"
      cat "$output"
    } >&2
  fi
  rm -f -- "$output"
  trap - EXIT
  return "$status"
}
