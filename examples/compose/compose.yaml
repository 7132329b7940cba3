# In this folder: dvs up; curl localhost:8080; dvs up check; dvs logs site-check; dvs down -v --profile test
name: site
services:
  generate:
    command: sh -c 'echo "${GREETING:-hello}" >/site/index.html'
    volumes: [pages:/site]
  web:
    command: python3 -m http.server 8000 --directory /site
    volumes: [pages:/site:ro]
    read_only: true
    cap_drop: [ALL]
    depends_on:
      generate: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, curl, -fs, "localhost:8000"]
      start_period: 30s
      start_interval: 500ms
  check:
    profiles: [test]
    command: curl -fs web:8000
    depends_on:
      web: {condition: service_healthy}
volumes:
  pages:
