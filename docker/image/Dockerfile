# The images of cluster machines: everything except pgcm, which start-cluster.sh installs, so that a new build of pgcm
# needs no new image. pg01, pg02, pg03 and app01 use the same image.
#
#   debian      the packages that docs/guides/set-up-pacemaker.md lists, with Debian's configuration, and what
#               containers need
#   demo        the least that the playground with Pacemaker needs, so that the first demo begins sooner
#   plain       machines on which start-cluster.sh does what docs/guides/set-up-pacemaker.md says (--plain)
#   playground  machines that get the files of docker/seeds, with Pacemaker or Patroni
#   newest      the playground on Debian sid, with the newest Postgres and Patroni
#
# Each step takes ten seconds where Docker uses fuse-overlayfs, even one that only sets a variable. So there are few.
ARG BASE
FROM ${BASE} AS debian

ENV DEBIAN_FRONTEND=noninteractive LANG=C.UTF-8 container=docker

# start-cluster.sh takes it from docs/guides/set-up-pacemaker.md.
COPY packages /tmp/packages

# Services must not start while packages are installed, and each machine must create its own Postgres. A container has no
# hardware, consoles or updates to manage. HAProxy is for tests only. After Debian 13, pivot_root is in util-linux-extra.
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d \
 && chmod +x /usr/sbin/policy-rc.d \
 && mkdir -p /etc/postgresql-common/createcluster.d \
 && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/image.conf \
 && echo 'APT::Install-Recommends "false";' > /etc/apt/apt.conf.d/90image \
 && apt-get update -qq \
 && apt-get install -qq -y \
      systemd systemd-sysv dbus openssh-server openssh-client haproxy \
      ca-certificates curl iproute2 iptables iputils-ping jq less libxml2-utils openssl procps \
      $(command -v pivot_root > /dev/null || echo util-linux-extra) \
 && systemctl disable -q haproxy \
 && bash -eux /tmp/packages \
 && systemctl mask -q \
      logd.service remote-fs.target systemd-pstore.service \
      apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service \
      fstrim.timer man-db.timer \
      console-getty.service getty.target systemd-logind.service systemd-udevd.service \
      systemd-networkd-wait-online.service systemd-timesyncd.service \
 && apt-get clean \
 && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d /tmp/packages /etc/postgresql-common/createcluster.d/image.conf \
      /etc/machine-id \
 && touch /etc/machine-id

FROM debian AS demo

RUN systemctl disable -q corosync pacemaker etcd postgresql pgbouncer ssh \
 && rm -f /etc/corosync/corosync.conf /etc/pgbouncer/pgbouncer.ini /etc/pgbouncer/userlist.txt

COPY shared/ files/ /

FROM debian AS plain

# The machines may copy files to each other.
RUN mkdir -m 0700 -p /root/.ssh \
 && ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519 \
 && cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys

COPY shared/ plain/ /

FROM debian AS playground

# For tests only: strace, the tools that the agent's examples are for, the agents that `make compare` measures, and the
# Postgres of the Debian release before, to upgrade from. On Debian 12 that is 13, the oldest version that pgcm supports.
# Packages of different versions can be installed together. Clusters run the newest version in the image. Units are
# enabled only on the nodes that need them.
RUN . /etc/os-release \
 && printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d \
 && chmod +x /usr/sbin/policy-rc.d \
 && case "$VERSION_CODENAME" in \
      bookworm) before=bullseye more='fence-agents postgresql-13' ;; \
      trixie) before=bookworm more='fence-agents-ipmilan postgresql-15' ;; \
      *) before=trixie more='fence-agents-ipmilan postgresql-17' ;; \
    esac \
 && mirror=$(grep -rhoE 'https?://[^ ]+' /etc/apt/sources.list /etc/apt/sources.list.d 2> /dev/null | grep -v security | head -n 1) \
 && { [ -n "$mirror" ] || { echo "the base image has no mirror in its apt sources" >&2; exit 1; }; } \
 && echo "deb $mirror $before main" > /etc/apt/sources.list.d/before.list \
 && printf 'Package: *\nPin: release n=%s\nPin-Priority: 100\n' "$before" > /etc/apt/preferences.d/before \
 && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/playground.conf \
 && apt-get update -qq \
 && apt-get install -qq -y strace pcs resource-agents resource-agents-paf patroni python3-consul python3-etcd $more \
 && systemctl disable -q pcsd pcsd-ruby patroni corosync pacemaker etcd postgresql pgbouncer ssh \
 && rm -f /etc/corosync/corosync.conf /etc/pgbouncer/pgbouncer.ini /etc/pgbouncer/userlist.txt \
 && apt-get clean \
 && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d

COPY shared/ files/ /

FROM playground AS newest

# A new major version of Postgres is in experimental for some time. apt takes only what sid lacks from there.
RUN mirror=$(grep -rhoE 'https?://[^ ]+' /etc/apt/sources.list /etc/apt/sources.list.d 2> /dev/null | head -n 1) \
 && echo "deb $mirror experimental main" > /etc/apt/sources.list.d/experimental.list \
 && printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d \
 && chmod +x /usr/sbin/policy-rc.d \
 && apt-get update -qq \
 && apt-get install -qq -y postgresql-19 postgresql-client-19 \
      "libpq5=$(apt-cache show --no-all-versions postgresql-19 | sed -n 's/^Version: //p')" \
 && apt-get clean \
 && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d

COPY patroni/ /tmp/patroni/

RUN cd /usr/lib/python3/dist-packages && rm -r patroni* && mv /tmp/patroni/* . && python3 -m compileall -q patroni

COPY newest/ /
