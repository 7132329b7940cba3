FROM python:3-slim
USER 1000:1000
WORKDIR /app
COPY visits.py .
RUN python3 -m compileall -q .
EXPOSE 8000
HEALTHCHECK --start-period=1m --start-interval=1s \
    CMD ["python3", "-c", "import socket; socket.create_connection(('127.0.0.1', 8000))"]
CMD ["python3", "-m", "visits"]
