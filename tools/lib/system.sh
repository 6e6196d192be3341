# shellcheck shell=bash
# Sourced after run.sh: the packages from Debian and conda-forge that scripts and tests need, and their installation.

# Needed by some tests, which are otherwise skipped, or fail under ZMQAGENTS_REQUIRE_ALL=1. If Debian starts the
# servers among them, they listen on loopback only; the tests don't use those, but start their own.
# shellcheck disable=SC2034 # read by .ci/run
TEST_PACKAGES=(chromium iproute2 libzmq5 mono-mcs nats-server nftables openssl pgbouncer postgresql redis-server shellcheck)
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

# Where programs from conda-forge go. tests/support/cache.py uses the same folder.
CACHE=${XDG_CACHE_HOME:-~/.cache}/zmqagents

is_cached() { [[ -e $CACHE/$1/.complete ]]; }

# install_from_conda_forge NAME PACKAGE...: installs them into $CACHE/NAME, once. Does nothing without micromamba.
install_from_conda_forge() {
  local folder=$CACHE/$1
  if is_cached "$1" || ! have micromamba; then
    return 0
  fi
  shift
  say "installing $* from conda-forge into $folder"
  rm -rf -- "$folder" # left by an interrupted run
  run_quietly micromamba create --yes --prefix "$folder" --override-channels --channel conda-forge "$@" || return
  touch -- "$folder/.complete"
}

# provide_dotnet: puts the .NET SDK and the ASP.NET Core runtime on the PATH, which Debian doesn't have: 0.7 GB on disk.
provide_dotnet() {
  have dotnet && return
  install_from_conda_forge dotnet-10 'dotnet-sdk=10.*' 'dotnet-aspnetcore=10.*' || return
  PATH=$CACHE/dotnet-10/lib/dotnet:$PATH
}

NODE_MINIMUM=26

# provide_node: puts Node.js and npm on the PATH, for the chat clients. Debian's are too old.
provide_node() {
  have npm && node -e "process.exit(parseInt(process.versions.node) < $NODE_MINIMUM ? 1 : 0)" 2>/dev/null && return
  install_from_conda_forge "nodejs-$NODE_MINIMUM" "nodejs=$NODE_MINIMUM.*" || return
  PATH=$CACHE/nodejs-$NODE_MINIMUM/bin:$PATH
}

# lacks_cargo: whether installers must build orjson here, because its wheels need glibc 2.39, and have no Rust for that.
lacks_cargo() {
  local glibc
  glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || return 1
  [[ $glibc =~ ^glibc\ 2\.([0-9]+) ]] && ((BASH_REMATCH[1] < 39)) && ! have cargo
}

# provide_cargo: puts cargo on the PATH where orjson needs it. Debian's is too old.
provide_cargo() {
  lacks_cargo || return 0
  install_from_conda_forge rust rust || return
  PATH=$CACHE/rust/bin:$PATH
}

# provide_fallback_python: puts python3.14 on the PATH, for tools/build_forwarder where 3.15 has no shared library.
provide_fallback_python() {
  python3.14 -c '' 2>/dev/null && return
  install_from_conda_forge python-3.14 python=3.14 libpython=3.14 || return
  PATH=$PATH:$CACHE/python-3.14/bin
}
