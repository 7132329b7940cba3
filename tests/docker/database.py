"""Starts PostgreSQL with Testcontainers, and prints the answer to a query through its published port."""

import os
import subprocess

from testcontainers.community.postgres import PostgresContainer  # type: ignore[import]

with PostgresContainer("postgres:17", driver=None) as database:
    subprocess.run([os.environ["PSQL"], "-Atc", "select 6 * 7", database.get_connection_url()], check=True)
