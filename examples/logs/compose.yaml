# dvs up -d && dvs logs chatty | head -n 1 && dvs down
# The log keeps the last megabyte of the numbers, and dvs logs says that the beginning is gone.
services:
  chatty:
    container_name: chatty
    command: [sh, -c, "seq 1000000; exec sleep infinity"]
    logging:
      options: {max-size: 512k, max-file: "2"}
