# A web container that runs the jobs, and two store containers that keep them on volumes.
#
#   for name in SECRET DASHBOARD_TOKEN METRICS_TOKEN; do echo "ZHERO_$name=$(openssl rand -hex 32)"; done > .env
#   docker compose up --build
name: shop

x-settings: &settings
  ZHERO_CLUSTER: shop
  ZHERO_BIND: tcp://0.0.0.0:7040
  ZHERO_JOIN: tcp://jobs:7040
  ZHERO_SECRET: ${ZHERO_SECRET:?see the top of compose.yaml}
  ZHERO_DASHBOARD_TOKEN: ${ZHERO_DASHBOARD_TOKEN:?see the top of compose.yaml}
  ZHERO_METRICS_TOKEN: ${ZHERO_METRICS_TOKEN:?see the top of compose.yaml}

x-container: &container
  build: { context: ../.., dockerfile: examples/containers/Dockerfile }
  restart: unless-stopped
  stop_grace_period: 40s # longer than drain_timeout, which is 25 s
  networks:
    default: { aliases: [jobs] } # the name `jobs` resolves to all containers

x-store: &store
  <<: *container
  command: [zhero, run, --tasks, jobs.py, --web, "0.0.0.0:8080"]
  environment:
    <<: *settings
    ZHERO_DURABLE_DISK: "1"
    ZHERO_WORKERS: "0"
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/ready')"]
    interval: 10s
    start_period: 60s

services:
  web:
    <<: *container
    command: [uvicorn, "app:app", --host, 0.0.0.0, --port, "8000", --workers, "2"]
    init: true # reaps the orphaned subprocesses of jobs
    environment: *settings
    ports: ["127.0.0.1:8000:8000"]
    depends_on: [store-0, store-1] # starts after the stores, and stops before them
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/jobs/ready')"]
      interval: 10s
      start_period: 60s

  # Each store has a volume of its own and a stable host name, by which it recognizes its journal.
  store-0:
    <<: *store
    hostname: store-0
    volumes: ["store-0:/app/.zhero"]
  store-1:
    <<: *store
    hostname: store-1
    volumes: ["store-1:/app/.zhero"]

volumes:
  store-0:
  store-1:
