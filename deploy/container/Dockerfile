# PgBouncer and `pgcm proxy` for applications in containers. It runs as any user. See docs/reference/images.md.
#
# The context is this directory with the deb of pgcm, or with the program itself. BASE must have PgBouncer 1.23 or later,
# such as Debian 13: older versions drop their clients at SIGTERM.
ARG BASE=debian:trixie-slim
FROM ${BASE} AS programs
# Debian's package of PgBouncer needs Perl, but the program does not. So the image gets only the program.
RUN mkdir /programs \
 && cd /tmp \
 && apt-get update -qq \
 && apt-get download -qq pgbouncer \
 && dpkg-deb --fsys-tarfile pgbouncer_*.deb | tar --extract --directory /programs --strip-components=3 ./usr/sbin/pgbouncer
COPY entrypoint pgcm* /programs/
RUN cd /programs \
 && mv entrypoint pgcm-entrypoint \
 && { [ -e pgcm ] || dpkg-deb --fsys-tarfile pgcm_*.deb | tar --extract --strip-components=3 ./usr/bin/pgcm; } \
 && rm -f pgcm_*.deb

FROM ${BASE}
# /config and /secrets are mounted. Only /run/pgcm must be writable. Links give all files the paths that they have on
# other machines.
RUN apt-get update -qq \
 && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
      tini $(apt-cache depends pgbouncer | sed -n 's/^ *Depends: \(lib.*\)/\1/p') \
 && rm -rf /var/lib/apt/lists/* \
 && mkdir -p /config /etc/pgsql-cluster-manager \
 && install -d -o 1000 /secrets \
 && mkdir -m 1777 /run/pgcm \
 && ln -s /config/config.toml /etc/pgsql-cluster-manager/config.toml \
 && ln -s /secrets /etc/pgsql-cluster-manager/tls \
 && ln -s /run/pgcm /etc/pgbouncer \
 && ln -s /run/pgcm /run/postgresql
# pgcm tests new templates with a PgBouncer of its own, in a temporary directory.
ENV TMPDIR=/run/pgcm
USER 1000
HEALTHCHECK --interval=5s --timeout=5s CMD ["bash", "-c", "exec 3<> /dev/tcp/127.0.0.1/6432"]
ENTRYPOINT ["tini", "-s", "--", "pgcm-entrypoint"]
COPY --from=programs /programs/ /usr/bin/
