services:
  web:
    command: [sleep, "${PAUSE}"]
    environment: {CHANGED: override}
    hostname: !reset null
    labels: !override [tier=front]
    ports: [{target: 80, host_ip: 127.0.0.1}]
    volumes:
      - {type: bind, source: site, target: /site, bind: {create_host_path: true}}
      - {type: tmpfs, target: /cache, tmpfs: {size: 1m, mode: 0700}}
    extra_hosts: {two: "::1"}
    healthcheck: {test: [CMD, "true"]}
    read_only: true
    shm_size: 8mb
    cap_drop: [CHOWN, KILL]
    cap_add: [KILL]
