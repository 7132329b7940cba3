# nginx in front of a Python service that is built here and counts visits in PostgreSQL.
#   export DB_PASSWORD=choose-one
#   dvs up && curl localhost:8080
#   dvs down -v
name: visits
services:
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/password
      POSTGRES_HOST_AUTH_METHOD: password
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1]
      start_period: 3m
      start_interval: 1s
  app:
    build: app
    secrets: [{source: password, uid: "1000", mode: 0400}]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: nginx
    configs: [{source: site, target: /etc/nginx/conf.d/default.conf}]
    ports: ["127.0.0.1:8080:80"]
    depends_on: {app: {condition: service_healthy}}
volumes:
  data:
secrets:
  password: {environment: DB_PASSWORD}
configs:
  site: {file: site.conf}
