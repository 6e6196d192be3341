# shellcheck shell=bash
# Sourced after run.sh: the Debian packages that the project's scripts and tests need, and their installation.

# What ./tools/demo and ./tools/test need to start at all.
# shellcheck disable=SC2034 # read by the scripts that source this
BASE_PACKAGES=(python3 python3-venv)

# Needed by some tests, which are otherwise skipped, or fail under ZMQAGENTS_REQUIRE_ALL=1. If Debian starts the
# servers among them, they listen on loopback only; the tests don't use those, but start their own.
# shellcheck disable=SC2034 # read by .ci/run
TEST_PACKAGES=(chromium iproute2 libzmq5 mono-mcs nats-server nftables openssl pgbouncer postgresql redis-server shellcheck)
command -v npm >/dev/null 2>&1 || TEST_PACKAGES+=(nodejs npm) # for chat clients; Debian's may conflict with another
TEST_PACKAGES+=(binutils-mingw-w64-x86-64 wine wine64) # for tests/windows
TEST_PACKAGES+=(chromium-headless-shell) # faster than chromium, where a test drives a page
TEST_PACKAGES+=(protobuf-compiler) # generates the classes that Python and C# share
TEST_PACKAGES+=(sqlite3) # for the procedure that restores a backup
TEST_PACKAGES+=(nginx) # its default site would listen on every interface: see disable_nginx
TEST_PACKAGES+=(prometheus) # evaluates the alert rules; its service would listen there too: see disable_prometheus

have() { command -v "$1" >/dev/null 2>&1; }

# can_install: whether this user may install Debian packages here.
can_install() { ((EUID == 0)) && have apt-get; }

# missing_packages NAME...: prints those that dpkg doesn't have, one per line.
missing_packages() {
  local name
  for name in "$@"; do
    [[ $(dpkg-query --show --showformat='${db:Status-Status}' "$name" 2>/dev/null) == installed ]] || say "$name"
  done
}

# Debian asks this program whether a service may start.
SERVICE_POLICY=/usr/sbin/policy-rc.d

# apt_install NAME...: starts none of the packages' services, as the tests start their own servers. The machine's
# existing policy, if any, is left alone.
apt_install() (
  if [[ ! -e $SERVICE_POLICY ]]; then
    trap 'rm -f -- "$SERVICE_POLICY"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$SERVICE_POLICY"
    chmod 0755 "$SERVICE_POLICY"
  fi
  apt-get install --yes --no-install-recommends "$@"
)

# disable_nginx: for an nginx that was installed just now, so that nothing listens, now or after a reboot.
disable_nginx() {
  rm -f -- /etc/nginx/sites-enabled/default
  update-rc.d nginx disable || return
  [[ ! -s /run/nginx.pid ]] || nginx -s stop # the machine's own policy has let it start
}

# disable_prometheus: the same for a Prometheus that was installed just now.
disable_prometheus() {
  update-rc.d prometheus disable || return
  service prometheus stop
}

# install_packages NAME...: installs the missing ones; doesn't call apt if all are installed.
install_packages() {
  local name missing=()
  while IFS= read -r name; do missing+=("$name"); done < <(missing_packages "$@")
  ((${#missing[@]})) || return 0
  say "installing ${missing[*]} with apt-get"
  export DEBIAN_FRONTEND=noninteractive
  run_quietly apt-get update || return
  local had_nginx=false
  [[ ! -e /etc/nginx ]] || had_nginx=true
  run_quietly apt_install "${missing[@]}" || return
  if [[ " ${missing[*]} " == *" nginx "* ]] && ! $had_nginx; then run_quietly disable_nginx || return; fi
  if [[ " ${missing[*]} " == *" prometheus "* ]]; then run_quietly disable_prometheus; fi
}

# provide_dotnet: puts the .NET SDK on the PATH, which Debian doesn't have. Where it is missing, micromamba installs it
# from conda-forge with the ASP.NET Core runtime, once: 0.7 GB on disk.
provide_dotnet() {
  local folder=${XDG_CACHE_HOME:-~/.cache}/zmqagents/dotnet-10
  have dotnet && return
  if [[ ! -d $folder ]]; then
    have micromamba || return 0
    say "installing the .NET SDK from conda-forge into $folder"
    rm -rf -- "$folder.new" # left by an interrupted run
    run_quietly micromamba create --yes --prefix "$folder.new" --override-channels --channel conda-forge \
      'dotnet-sdk=10.*' 'dotnet-aspnetcore=10.*' || return
    mv -- "$folder.new" "$folder"
  fi
  PATH=$folder/lib/dotnet:$PATH
}

# Where provide_fast_python installs. tests/installation uses the same folder.
FAST_PYTHON_FOLDER=${XDG_CACHE_HOME:-~/.cache}/zmqagents/python-3.15

# provide_fast_python: installs conda-forge's Python 3.15 with micromamba, once, unless the caller has chosen a Python or
# python3 is an optimized build.
provide_fast_python() {
  local folder=$FAST_PYTHON_FOLDER
  if [[ -n ${PYTHON:-} || -e $folder/.complete ]] || ! have micromamba || is_optimized python3; then
    return 0
  fi
  say "installing Python 3.15 from conda-forge into $folder"
  rm -rf -- "$folder" # left by an interrupted run
  run_quietly micromamba create --yes --prefix "$folder" --override-channels --channel conda-forge python=3.15 || return
  touch -- "$folder/.complete"
}

# preferred_python: prints $PYTHON; else python3, unless that is a slow build and provide_fast_python has installed
# another. The tests spend most of their time in the interpreter, and pyenv, for example, builds it without
# profile-guided optimization. Every tool must choose alike, or they would rebuild each other's environment.
preferred_python() {
  if [[ -z ${PYTHON:-} && -e $FAST_PYTHON_FOLDER/.complete ]] && ! is_optimized python3 2>/dev/null; then
    say "$FAST_PYTHON_FOLDER/bin/python"
  else
    say "${PYTHON:-python3}"
  fi
}

# is_optimized PYTHON: whether it was configured with profile-guided optimization.
is_optimized() {
  [[ $("$1" -c 'import sysconfig; print(sysconfig.get_config_var("CONFIG_ARGS"))') == *--enable-optimizations* ]]
}
