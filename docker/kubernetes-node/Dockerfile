# The machine of the playground in Kubernetes. The programs of Kubernetes itself are mounted at /opt/kubernetes.
ARG BASE
FROM ${BASE}
# Of the server's package it needs only pgbench.
RUN printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d \
 && chmod +x /usr/sbin/policy-rc.d \
 && apt-get update -qq \
 && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
      catatonit containerd containernetworking-plugins curl etcd-server iproute2 iptables jq nftables openssl \
      postgresql-client procps python3-psycopg2 runc \
 && cd /tmp \
 && apt-get download -qq "postgresql-$(ls /usr/lib/postgresql)" \
 && dpkg-deb --fsys-tarfile postgresql-*.deb | tar --extract --directory / --wildcards '*/bin/pgbench' \
 && apt-get clean \
 && rm -rf /var/lib/apt/lists/* /tmp/*.deb
ENV LANG=C.UTF-8 KUBECONFIG=/var/lib/playground/kubeconfig PATH=/usr/sbin:/usr/bin:/opt/kubernetes:/opt/playground
