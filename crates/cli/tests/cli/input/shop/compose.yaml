x-base: &base {image: host, restart: "on-failure:2"}
x-app: &app {<<: *base, stop_signal: SIGRTMIN+3}
services:
  web:
    <<: *app
    command: sleep 1
    user: "${NOBODY:-}"
    working_dir: /not/there/yet
    mem_limit: 1.5g
    hostname: base
    cpus: 0
    tty: "yes"
    env_file: web.env
    environment: [KEPT=base, CHANGED=base, "PROJECT=${COMPOSE_PROJECT_NAME}"]
    labels: {dropped: "1"}
    ports: ["127.0.0.1::80"]
    volumes: ["./old:/site:ro,Z", "data:/data"]
    tmpfs: /scratch
    extra_hosts: ["one:192.0.2.1"]
    healthcheck: {test: "false", interval: 1m30s, retries: 0}
  tools:
    image: Not a name
    profiles: [tools]
volumes:
  data:
