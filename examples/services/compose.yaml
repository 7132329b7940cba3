# Three web servers behind port 8080 of every host. See docs/guides/services.md.
#   dvs up                  creates the service
#   VERSION=2 dvs up        replaces the replicas, two at a time
#   REPLICAS=0:6 dvs up     lets their number follow the connections
name: shop
services:
  web:
    image: ${IMAGE:-nginx:alpine}
    environment:
      VERSION: ${VERSION:-1}
    ports: ["8080:80"]
    healthcheck:
      test: [CMD, wget, -qO, /dev/null, "http://127.0.0.1/"]
    deploy:
      replicas: ${REPLICAS:-3}
      autoscale:
        connections: "20:100"
      resources:
        reservations: {cpus: "0.1", memory: 32m}
      placement:
        constraints: [node.labels.role != database]
        preferences:
          - spread: node.labels.zone
      update_config:
        parallelism: 2
        monitor: 1s
