# PgBouncer and `pgcm proxy` for applications in containers. It runs as any user but root.
# See docs/guides/templates.md#containers.
#
# The context is this directory with the deb of pgcm. BASE must have PgBouncer 1.23 or later, such as Debian 13: older
# versions drop their clients at SIGTERM.
ARG BASE=debian:trixie-slim
FROM ${BASE} AS programs
COPY pgcm_*.deb /tmp/
# Debian's package of PgBouncer needs Perl, but the program does not. So the image gets only the program.
RUN cd /tmp \
 && apt-get update -qq \
 && apt-get download -qq pgbouncer \
 && for package in *.deb; do dpkg-deb --extract "$package" /programs; done

FROM ${BASE}
COPY --from=programs /programs/usr/bin/pgcm /programs/usr/sbin/pgbouncer /usr/bin/
COPY entrypoint /usr/bin/pgcm-entrypoint
# /config and /secrets are mounted. Only /run/pgcm must be writable. Links give all files the paths that they have on
# other machines.
RUN apt-get update -qq \
 && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
      $(apt-cache depends pgbouncer | sed -n 's/^ *Depends: \(lib.*\)/\1/p') \
 && rm -rf /var/lib/apt/lists/* \
 && mkdir -p /config /secrets /etc/pgsql-cluster-manager \
 && mkdir -m 1777 /run/pgcm \
 && ln -s /config/config.toml /etc/pgsql-cluster-manager/config.toml \
 && ln -s /secrets /etc/pgsql-cluster-manager/tls \
 && ln -s /run/pgcm /etc/pgbouncer \
 && ln -s /run/pgcm /run/postgresql
# pgcm tests new templates with a PgBouncer of its own, in a temporary directory.
ENV TMPDIR=/run/pgcm
USER 1000
HEALTHCHECK --interval=5s --timeout=5s CMD ["bash", "-c", "exec 3<> /dev/tcp/127.0.0.1/6432"]
ENTRYPOINT ["pgcm-entrypoint"]
