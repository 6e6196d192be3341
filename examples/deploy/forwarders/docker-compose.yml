# The chat of ../docker-compose.yml, with forwarders in place of seeds, and Redis in place of PostgreSQL. In that folder:
#   docker compose -f docker-compose.yml -f forwarders/docker-compose.yml up
x-forwarder: &forwarder
  image: zmqagents-forwarder:1
  pull_policy: never  # forwarder-1 builds it
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    ZMQAGENTS_CLUSTER: shop
    ZMQAGENTS_CLUSTER_KEY_FILE: /run/forwarder/forwarder.key
  volumes: ["forwarder-key:/run/forwarder:ro"]  # never `secrets`, which has the cluster key
  restart: unless-stopped
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/healthz', timeout=2)"]
    interval: 5s
    timeout: 5s
    start_period: 60s
  deploy:
    resources:
      limits:
        memory: 256M
  depends_on:
    secrets:
      condition: service_completed_successfully

x-settings: &settings
  BROKER_URL: sealed://forwarder-1:50051,sealed://forwarder-2:50051
  ZMQAGENTS_SEEDS: ""
  ZMQAGENTS_STATE: redis://database:6379

services:
  forwarder-1:
    <<: *forwarder
    build:
      context: ../..  # from the folder of the first file
      dockerfile: examples/deploy/forwarders/Dockerfile

  forwarder-2:
    <<: *forwarder

  worker:
    environment: *settings

  server:
    environment: *settings

  # It writes each change to its volume before it responds. It has no password, and publishes no port.
  database:
    image: redis:7
    user: redis
    command: [redis-server, --appendonly, "yes", --appendfsync, always, --save, "", --protected-mode, "no"]
    volumes: ["redis:/data"]
    healthcheck:
      test: [CMD, redis-cli, ping]

  # It also derives the forwarders' key, with which they can relay messages, but not read them.
  secrets:
    command: [python, make_secrets.py, --folder, /run/zmqagents, --forwarder-folder, /run/forwarder]
    volumes: ["secrets:/run/zmqagents", "forwarder-key:/run/forwarder"]

volumes:
  forwarder-key:
  redis:
