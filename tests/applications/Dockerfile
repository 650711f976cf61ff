# Real drivers, for tests/acceptance/applications.rs. The programs next to this file are mounted at /applications.
#
# Each of them gets the address of PgBouncer and a mode. It writes rows to the table `applied` until it is killed, and prints
# "ok ID" for each commit, and "error TEXT" for each error.
ARG BASE
FROM ${BASE}

# Java's packages need this directory.
RUN mkdir -p /usr/share/man/man1 && apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
    default-jdk-headless libhikaricp-java libpostgresql-jdbc-java libslf4j-java node-pg nodejs python3-asyncpg \
    python3-django python3-psycopg python3-psycopg-pool ruby-activerecord ruby-pg \
 && rm -rf /var/lib/apt/lists/*

COPY python /opt/python
ENV PYTHONPATH=/opt/python PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 NODE_PATH=/usr/share/nodejs \
    CLASSPATH=/usr/share/java/HikariCP.jar:/usr/share/java/postgresql.jar:/usr/share/java/slf4j-api.jar:/usr/share/java/slf4j-nop.jar
WORKDIR /applications
