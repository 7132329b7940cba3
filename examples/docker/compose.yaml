# Traefik finds the site by its labels. With dvs system service running and DOCKER_HOST set:
#   export DOCKER_SOCKET=${DOCKER_HOST#unix://}
#   docker compose up --build --wait
#   curl -H 'Host: site.localhost' "$(docker compose port proxy 80)"
#   docker compose down
services:
  proxy:
    image: traefik:3
    command: [--providers.docker, --providers.docker.exposedbydefault=false, "--entrypoints.web.address=:80"]
    ports: ["127.0.0.1::80"]
    volumes:
      - type: bind
        source: ${DOCKER_SOCKET:?set it to the path in DOCKER_HOST}
        target: /var/run/docker.sock
        read_only: true
    depends_on:
      site: {condition: service_healthy}
  site:
    build:
      context: site
      args: {GREETING: "${GREETING:-Hello from DVS}"}
    init: true
    labels:
      traefik.enable: "true"
      traefik.http.routers.site.rule: Host(`site.localhost`)
    healthcheck:
      test: [CMD, wget, -qO-, localhost:8000]
      interval: 1s
