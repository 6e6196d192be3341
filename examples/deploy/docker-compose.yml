# A chat at http://localhost:8000, with two workers and PostgreSQL. See examples/deploy/README.md.
#   docker compose up
name: zmqagents-example

x-hardened: &hardened
  init: true  # a program that is still starting ends at SIGTERM, too
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-app: &app
  <<: *hardened
  image: zmqagents-example:1
  pull_policy: never  # the service `worker` builds it
  # No INSTANCE_ID: replicas with one id would count as restarts of one process.
  environment: &settings
    ZMQAGENTS_CLUSTER: shop
    ZMQAGENTS_CLUSTER_KEY_FILE: /run/zmqagents/cluster.key
    ZMQAGENTS_DISCOVERY: none
    ZMQAGENTS_SEEDS: tcp://worker:7000  # the name resolves to every replica
    ZMQAGENTS_STATE: postgresql://postgres@database/postgres
    PGPASSWORD: &password ${DATABASE_PASSWORD:-unpublished}
  volumes: ["secrets:/run/zmqagents:ro"]
  restart: unless-stopped

services:
  worker:
    <<: *app
    build:  # YOURS: in your own project, just `build: .`
      context: ../..
      dockerfile: examples/deploy/Dockerfile
    env_file:
      - path: .env  # MODEL and its API key
        required: false
    environment:
      <<: *settings
      ZMQAGENTS_PORT: "7000"
      ZMQAGENTS_METRICS: 0.0.0.0:9464
    stop_grace_period: 90s  # the image's --drain, plus 30 s to hand over idle agents and to kill a worker that hangs
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/readyz', timeout=2)"]
      interval: 5s
      timeout: 5s
      start_period: 120s
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 768M
    depends_on:
      secrets:
        condition: service_completed_successfully
      database:
        condition: service_healthy

  server:
    <<: *app
    command:
      - zmqagents
      - serve
      - --conversation=support  # YOURS: the name that you pass to host()
      - --attempts=3  # a turn continues by itself after a provider's error
      - --chat
      - --bind=0.0.0.0:8000
      - --token-file=/run/zmqagents/tokens
      - --allowed-host=server  # YOURS: add the name that your proxy serves
    ports: ["127.0.0.1:8000:8000"]  # plain HTTP: put a proxy with TLS in front before you publish it further
    stop_grace_period: 40s  # calls in flight get 20 s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8000/readyz', timeout=2)"]
      interval: 5s
      timeout: 5s
      start_period: 120s
    deploy:
      resources:
        limits:
          memory: 512M
    depends_on:
      worker:
        condition: service_healthy

  # It publishes no port. Its default password is no secret, so on a shared machine set DATABASE_PASSWORD in .env.
  database:
    <<: *hardened
    image: postgres:15
    user: postgres
    environment:
      POSTGRES_PASSWORD: *password
    tmpfs: [/tmp, "/var/run/postgresql:mode=1777"]
    volumes: ["database:/var/lib/postgresql/data"]
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]  # by TCP, which is off while the first start sets it up
      interval: 2s
      timeout: 5s
      start_period: 120s

  # Generates the cluster key and the tokens at the first start, and exits.
  secrets:
    <<: *hardened
    image: zmqagents-example:1
    pull_policy: never
    command: [python, make_secrets.py, --folder, /run/zmqagents]
    volumes: ["secrets:/run/zmqagents"]
    network_mode: none

volumes:
  database:
  secrets:
