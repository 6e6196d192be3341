#!/bin/sh
# Replaces the workers of the Compose project without an outage. `docker compose up` would stop them all first.
# Run it in this folder, after `docker compose build` or a change of .env.
set -eu

old=$(docker compose ps --quiet worker)
[ -n "$old" ] || { echo "no worker is running: use docker compose up" >&2; exit 1; }
count=$(echo "$old" | wc -l)

if docker compose up --no-deps --no-recreate --scale "worker=$((2 * count))" --wait --wait-timeout 180 worker; then
  leaving=$old status=0
else
  docker compose logs --tail 20 worker >&2
  echo "the new workers aren't ready, so the old ones stay" >&2
  leaving=$(docker compose ps --all --quiet worker | grep -v -F "$old") status=1
fi
echo "$leaving" | xargs docker stop
echo "$leaving" | xargs docker rm
exit "$status"
